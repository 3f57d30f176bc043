"""A directory and a bucket behave alike as the payload store."""

import boto3
import pytest

from celeriac.payloads.objects import Directory
from celeriac.payloads.s3 import Bucket
from servers.s3_bucket import new_bucket


@pytest.fixture(params=["directory", "bucket"])
def stores(request, tmp_path, monkeypatch):
    """A store, and one whose location does not exist."""
    if request.param == "directory":
        return Directory(tmp_path / "store"), Directory(tmp_path / "unmounted")
    return Bucket(new_bucket(monkeypatch, request.getfixturevalue("sqs_server")), 60), Bucket(
        "s3://absent", 60
    )


def test_objects_are_replaced_listed_and_deleted(stores):
    store, _ = stores
    assert list(store.list()) == []
    store.put("a", b"first")
    store.put("a", b"\xff")
    assert store.get("a").data == b"\xff"
    assert list(store.list()) == [("a", store.get("a").written_at)]
    store.delete("a")
    store.delete("a")
    assert (store.get("a"), list(store.list())) == (None, [])


def test_bucket_with_versioning_keeps_nothing_of_a_deleted_object(monkeypatch, sqs_server):
    url = new_bucket(monkeypatch, sqs_server)
    client, bucket, store = boto3.Session().client("s3"), url.split("/")[2], Bucket(url, 60)
    client.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Enabled"})
    for name in ("a", "a", "a.note"):
        store.put(name, b"data")
    store.delete("a")
    kept = client.list_object_versions(Bucket=bucket)
    assert [entry["Key"].rpartition("/")[2] for entry in kept["Versions"]] == ["a.note"]
    assert not kept.get("DeleteMarkers")


def test_missing_location_is_an_outage_and_not_a_missing_object(stores):
    with pytest.raises(OSError, match=r"NoSuchBucket|No such file"):
        stores[1].get("a")
