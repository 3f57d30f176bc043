"""Classification of Redis errors, including those that Redis 6 raises from scripts."""

import pytest
from redis import exceptions
from redis._parsers.base import BaseParser

from celeriac.connections.redis_errors import RedisErrorKind, classify_error, error_message

_IN_A_SCRIPT = "ERR Error running script (call to f_63513ef721c1): @user_script:1: "


@pytest.mark.parametrize(
    ("reply", "refusal"),
    [
        ("READONLY You can't write against a read only replica.", RedisErrorKind.AWAY),
        (
            "NOREPLICAS Not enough good replicas to write. script: 63513e, on @user_script:1.",
            RedisErrorKind.AWAY,
        ),
        (
            "BUSY Redis is busy running a script. You can only call SCRIPT KILL or SHUTDOWN NOSAVE.",
            RedisErrorKind.AWAY,
        ),
        ("MISCONF Redis is configured to save RDB snapshots, but …", RedisErrorKind.AWAY),
        ("LOADING Redis is loading the dataset in memory", RedisErrorKind.AWAY),
        (
            "MASTERDOWN Link with MASTER is down and replica-serve-stale-data is set to 'no'.",
            RedisErrorKind.AWAY,
        ),
        ("CLUSTERDOWN The cluster is down", RedisErrorKind.AWAY),
        ("TRYAGAIN Multiple keys request during rehashing of slot", RedisErrorKind.AWAY),
        ("ERR max number of clients reached", RedisErrorKind.AWAY),
        ("ERR max requests limit exceeded. Limit: 500000, Usage: 500000", RedisErrorKind.AWAY),
        ("ERR max daily request limit exceeded", RedisErrorKind.AWAY),
        ("ERR max concurrent connections exceeded", RedisErrorKind.AWAY),
        ("ERR DB capacity quota exceeded", RedisErrorKind.AWAY),
        ("ERR Your subscription is invalid, see the billing page", RedisErrorKind.UNKNOWN),
        ("THROTTLED slow down", RedisErrorKind.UNKNOWN),
        ("ERR DB index is out of range", RedisErrorKind.WRONG),
        ("ERR user_script:4: attempt to compare nil with number", RedisErrorKind.WRONG),
        ("ERR max request size exceeded", RedisErrorKind.WRONG),
        ("ERR max single record size exceeded", RedisErrorKind.WRONG),
        ("OOM command not allowed when used memory > 'maxmemory'.", RedisErrorKind.FULL),
        ("WRONGPASS invalid username-password pair or user is disabled.", RedisErrorKind.DENIED),
        ("NOAUTH Authentication required.", RedisErrorKind.DENIED),
        ("NOPERM this user has no permissions to run the 'set' command", RedisErrorKind.DENIED),
        (
            "ERR The user executing the script can't run this command or subcommand script: 6351",
            RedisErrorKind.DENIED,
        ),
        ("WRONGTYPE Operation against a key holding the wrong kind of value", RedisErrorKind.WRONG),
        ("ERR unknown command 'LMPOP'", RedisErrorKind.WRONG),
        (f"{_IN_A_SCRIPT}@user_script: 1: -OOM command not allowed when used memory", RedisErrorKind.FULL),
        (
            f"{_IN_A_SCRIPT}@user_script: 1: -READONLY You can't write against a read only",
            RedisErrorKind.AWAY,
        ),
        (
            f"{_IN_A_SCRIPT}@user_script: 1: The user executing the script can't run this command",
            RedisErrorKind.DENIED,
        ),
        (f"{_IN_A_SCRIPT}WRONGTYPE Operation against a key", RedisErrorKind.WRONG),
    ],
)
def test_errors_raised_by_redis_py_are_classified(reply: str, refusal: RedisErrorKind) -> None:
    assert classify_error(BaseParser.parse_error(reply)) is refusal


def test_connection_errors_are_transient() -> None:
    for error in (
        exceptions.ConnectionError("refused"),
        exceptions.TimeoutError("no answer"),
        OSError(104, "reset"),
    ):
        assert classify_error(error).is_transient


@pytest.mark.skipif(
    not hasattr(exceptions.RedisError(), "status_code"), reason="older redis-py drops the code"
)
def test_error_message_includes_the_code_that_redis_py_strips() -> None:
    raised = BaseParser.parse_error("READONLY You can't write against a read only replica.")
    assert str(raised).startswith("You can't write")
    assert error_message(raised) == "READONLY You can't write against a read only replica"
