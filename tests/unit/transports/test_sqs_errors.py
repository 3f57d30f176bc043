"""SQS's errors, each told with its remedy."""

import subprocess
import sys
from typing import Any

import pytest
from botocore.exceptions import ClientError, EndpointConnectionError, NoCredentialsError

from celeriac.errors import BrokerUnavailable
from celeriac.transports.sqs.errors import is_missing_queue, to_broker_error

NO_BOTO3 = """\
import importlib.util
found = importlib.util.find_spec
importlib.util.find_spec = lambda name, *rest: None if name == "boto3" else found(name, *rest)
import celeriac.transports.sqs.transport
"""


def refused(code: str, message: str = "", status: int = 400) -> ClientError:
    answer = {"Error": {"Code": code, "Message": message}, "ResponseMetadata": {"HTTPStatusCode": status}}
    return ClientError(answer, "SendMessage")  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("error", "code", "is_passing"),
    [
        (NoCredentialsError(), "BROKER-061", True),
        (refused("AccessDenied"), "BROKER-062", True),
        (refused("InvalidClientTokenId"), "BROKER-062", True),
        (refused("InvalidParameterValue", "Message must be shorter than 262144 bytes."), "BROKER-063", False),
        (refused("AWS.SimpleQueueService.NonExistentQueue"), "BROKER-064", True),
        (refused("com.amazonaws.sqs#QueueDoesNotExist"), "BROKER-064", True),
        (refused("InvalidAddress"), "BROKER-065", False),
        (refused("KmsAccessDenied"), "BROKER-069", True),
        (refused("KMS.DisabledException"), "BROKER-069", True),
        (refused("KmsThrottled"), "BROKER-066", True),
        (refused("AWS.SimpleQueueService.QueueDeletedRecently"), "BROKER-066", True),
        (refused("OverLimit"), "BROKER-066", True),
        (refused("RequestThrottled"), "BROKER-066", True),
        (refused("AWS.SimpleQueueService.ThrottlingException"), "BROKER-066", True),
        (refused("ServiceUnavailable", status=503), "BROKER-066", True),
        (refused("Whatever", status=500), "BROKER-066", True),
        (EndpointConnectionError(endpoint_url="http://sqs"), "BROKER-066", True),
    ],
)
def test_each_error_has_a_code_and_is_classified_as_transient_or_not(
    error: Any, code: str, is_passing: bool
) -> None:
    told = to_broker_error(error, "jobs")
    assert told.code == code
    assert isinstance(told, BrokerUnavailable) == is_passing
    assert is_missing_queue(error) == (code == "BROKER-064")


def test_missing_boto3_error_names_the_extra() -> None:
    ended = subprocess.run([sys.executable, "-c", NO_BOTO3], capture_output=True, text=True, check=False)
    assert ended.returncode != 0
    assert "BROKER-060" in ended.stderr
    assert "pip install" in ended.stderr
    assert "[sqs]" in ended.stderr
