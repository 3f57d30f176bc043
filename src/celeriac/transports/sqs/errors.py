"""Conversion of botocore's exceptions into coded broker errors."""

import re

from botocore import exceptions

from celeriac.errors import BrokerError, BrokerUnavailable, MessageTooBig

#: The exceptions that an SQS call can raise.
FAILURES = (exceptions.BotoCoreError, exceptions.ClientError)
_MISSING = ("QueueDoesNotExist", "AWS.SimpleQueueService.NonExistentQueue")
#: Temporary errors, which SQS returns with status 400 just like permanent ones.
_BUSY = (
    "OverLimit",
    "RequestThrottled",
    "RequestThrottledException",
    "ThrottlingException",
    "Throttling",
    "KmsThrottled",
    "RequestExpired",
    # A deleted queue's name is unavailable for a minute, and another process may be creating the same queue.
    "QueueDeletedRecently",
    "QueueAlreadyExists",
    "QueueNameExists",
)
_REFUSED = (
    "AccessDenied",
    "AccessDeniedException",
    "InvalidClientTokenId",
    "SignatureDoesNotMatch",
    "ExpiredToken",
    "ExpiredTokenException",
    "InvalidSecurity",
    "UnrecognizedClientException",
)


def sqs_error_code(error: BaseException) -> str:
    """Return the SQS error code, or "" if SQS did not respond."""
    return str(error.response["Error"]["Code"]) if isinstance(error, exceptions.ClientError) else ""


def is_transient_error(error: BaseException) -> bool:
    """Return whether an error is temporary: SQS did not respond, had a server error, or is throttling requests."""
    if not isinstance(error, exceptions.ClientError):
        return not isinstance(error, exceptions.ParamValidationError)
    status = error.response.get("ResponseMetadata", {}).get("HTTPStatusCode", 0)
    return status >= 500 or status == 429 or sqs_error_code(error).rpartition(".")[2] in _BUSY


def is_refused_access(error: BaseException) -> bool:
    """Return whether an error is about the caller's credentials or permissions."""
    return sqs_error_code(error) in _REFUSED


def is_missing_queue(error: BaseException) -> bool:
    """Return whether an error means that the queue does not exist."""
    return sqs_error_code(error).rpartition("#")[2] in _MISSING


def to_broker_error(error: Exception, at: str) -> BrokerError:  # noqa: PLR0911
    """Return the coded error for an SQS or network error. `at` names the queue or the region."""
    detail = str(error).strip().rstrip(".") or type(error).__name__
    if isinstance(error, exceptions.NoCredentialsError | exceptions.PartialCredentialsError):
        return BrokerUnavailable(
            "BROKER-061",
            "there are no AWS credentials.",
            at=at,
            fix="give the process a role, set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or write sqs://KEY:SECRET@",
        )
    if sqs_error_code(error).lower().startswith("kms") and not is_transient_error(error):
        return BrokerUnavailable(
            "BROKER-069",
            f"SQS cannot use the queue's KMS key: {detail}.",
            at=at,
            fix="check that the key is enabled, and grant kms:GenerateDataKey and kms:Decrypt on it",
        )
    if is_refused_access(error):
        return BrokerUnavailable(
            "BROKER-062",
            f"SQS refuses this caller: {detail}.",
            at=at,
            fix="check the credentials; docs/how-to/sqs.md lists the required permissions",
        )
    if re.search("must be shorter|too long|BatchRequestTooLong", detail):
        return MessageTooBig(
            "BROKER-063",
            f"the message is too big for SQS: {detail}.",
            at=at,
            fix="store the data and send its location; encoding adds about 75% to a message's size",
        )
    if is_missing_queue(error):
        return BrokerUnavailable(
            "BROKER-064",
            "SQS has no such queue.",
            at=at,
            fix="start a worker, which creates the queue, or create it yourself",
        )
    if not is_transient_error(error):
        return BrokerError("BROKER-065", f"SQS refused a request: {detail}.", at=at)
    return BrokerUnavailable(
        "BROKER-066",
        f"SQS is unavailable: {detail}.",
        at=at,
        fix="check that SQS is reachable from this host",
    )
