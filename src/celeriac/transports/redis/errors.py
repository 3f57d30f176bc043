"""Conversion of redis-py's exceptions into coded broker errors."""

import importlib.util

from celeriac.errors import BrokerError, BrokerOutOfMemory, BrokerUnavailable
from celeriac.origin import install_command

if importlib.util.find_spec("redis") is None:
    raise BrokerError(
        "BROKER-035",
        "a redis:// broker needs the package redis, which is not installed.",
        fix=install_command("redis"),
        is_permanent=True,
    )

from redis import backoff, exceptions
from redis.retry import Retry

from celeriac.connections.redis_errors import RedisErrorKind, classify_error, error_message


def no_retry_policy() -> Retry:
    """Return a retry policy that disables redis-py's retries."""
    return Retry(backoff.NoBackoff(), 0)


def to_broker_error(error: Exception, at: str) -> BrokerError:
    """Return the coded error for a server or network error. `at` names the server, such as "127.0.0.1:6379/0"."""
    coded = _describe(error, at)
    if isinstance(coded, BrokerUnavailable):
        coded.is_refusal = _is_refusal(error)
    return coded


def _is_refusal(error: Exception) -> bool:
    """Return whether the server has replied that it did not run a command."""
    if isinstance(error, exceptions.BusyLoadingError | exceptions.AuthenticationError):
        return True
    # A script may lack the permission for one of its later commands.
    # A proxy's unknown error may follow a command that has run.
    kind = classify_error(error)
    return isinstance(error, exceptions.ResponseError) and kind in (RedisErrorKind.AWAY, RedisErrorKind.FULL)


def _describe(error: Exception, at: str) -> BrokerError:
    message = error_message(error)
    match classify_error(error):
        case RedisErrorKind.FULL:
            return BrokerOutOfMemory(
                "BROKER-031",
                "Redis has no memory left, so it takes no more messages.",
                at=at,
                fix="raise its maxmemory, or let workers drain the queues; keep maxmemory-policy at noeviction",
            ).ending_with("Nothing was sent.")
        case RedisErrorKind.DENIED:
            return BrokerUnavailable(
                "BROKER-032",
                f"Redis refuses this user: {message}.",
                at=at,
                fix="check user and password in the broker's URL; docs/how-to/redis.md lists what the user needs",
            )
        case RedisErrorKind.AWAY | RedisErrorKind.UNKNOWN:
            return BrokerUnavailable(
                "BROKER-030",
                f"Redis is unavailable: {message}.",
                at=at,
                fix="check that the server is running, reachable and writable",
            )
    if "wrong number of args" in message.lower() or "unknown command" in message.lower():
        return BrokerError(
            "BROKER-033",
            f"this Redis is too old, or its provider has disabled a command: {message}.",
            at=at,
            fix="use Redis 6.2 or newer; docs/reference/redis.md lists the commands that are needed",
        )
    return BrokerError("BROKER-034", f"Redis refused a command: {message}.", at=at)
