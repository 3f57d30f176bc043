"""A bucket in moto's server on loopback, which stands in for Amazon S3."""

import os
from uuid import uuid4

import boto3
import pytest

from servers.sqs_server import REGION, SqsServer


def use_mock_aws(monkeypatch: pytest.MonkeyPatch, port: int) -> None:
    """Make this process and its children use only a loopback port, with dummy credentials."""
    for name in [name for name in os.environ if name.startswith("AWS_")]:
        monkeypatch.delenv(name)
    for name, value in {
        "AWS_ENDPOINT_URL": f"http://127.0.0.1:{port}",
        "AWS_ACCESS_KEY_ID": "key",
        "AWS_SECRET_ACCESS_KEY": "secret",
        "AWS_DEFAULT_REGION": REGION,
        "AWS_EC2_METADATA_DISABLED": "true",
        "AWS_CONFIG_FILE": os.devnull,
        "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
        "no_proxy": "127.0.0.1",
    }.items():
        monkeypatch.setenv(name, value)


def new_bucket(monkeypatch: pytest.MonkeyPatch, server: SqsServer) -> str:
    """Create a bucket, and return a value for `[payloads].store`."""
    use_mock_aws(monkeypatch, server.port)
    name = f"shop-{uuid4().hex}"
    client = boto3.Session().client("s3")
    client.create_bucket(Bucket=name, CreateBucketConfiguration={"LocationConstraint": REGION})
    return f"s3://{name}/tasks"
