import pytest
from service import stand_ins
from service.many_items import import_row


@pytest.mark.celeriac("manual")
def test_a_bad_row_does_not_stop_the_rest(celeriac_bench, client):
    job = client.post("/imports", json=["1 Main St", "Nowhere", "2 Main St"]).json()
    celeriac_bench.run(limit=3)
    progress = client.get(f"/imports/{job}").json()
    assert (progress["done"], progress["total"]) == (2, 3)

    celeriac_bench.drain()
    assert client.get(f"/imports/{job}").json() == {"imported": 2, "failed": ["Nowhere"]}
    celeriac_bench.letters.none()


def test_only_the_failures_are_retried(client, celeriac_letters):
    stand_ins.fail("geocoder.test", after=2)
    addresses = ["1 Main St", "2 Main St", "3 Main St"]
    job = client.post("/imports", json=addresses).json()
    assert client.get(f"/imports/{job}").json() == {"imported": 2, "failed": ["3 Main St"]}

    stand_ins.restore("geocoder.test")
    assert celeriac_letters.replay(import_row) == 1
    assert [request.data["address"] for request in stand_ins.received("geocoder.test")] == addresses


@pytest.mark.celeriac("manual")
def test_cancelling_stops_the_remaining_rows(celeriac_bench, client):
    job = client.post("/imports", json=[f"{number} Main St" for number in range(15)]).json()
    celeriac_bench.run(limit=3)
    client.delete(f"/imports/{job}")
    celeriac_bench.drain()
    assert len(stand_ins.received("geocoder.test")) == 2
    assert client.get(f"/imports/{job}").json()["state"] == "REVOKED"


def test_an_empty_import_has_a_summary(client):
    job = client.post("/imports", json=[]).json()
    assert client.get(f"/imports/{job}").json() == {"imported": 0, "failed": []}
