"""The connection options that all Redis clients share. Importing this does not import redis."""

from collections.abc import Mapping

lazy import redis
lazy from redis import backoff
lazy from redis.retry import Retry

from celeriac.lazy_names import loaded_names

__dir__ = loaded_names(globals())

#: Shorter than the timeouts for a server, because there is another Sentinel to ask.
SENTINEL_TIMEOUT_S = 2.0
#: The transport options that specify how to find the master.
DISCOVERY_OPTIONS = ("address_remap", "master_name", "min_other_sentinels", "sentinel_kwargs")


def sentinel_connection_options(overrides: Mapping[str, object] | None) -> dict[str, object]:
    """Return the connection arguments for a Sentinel.

    With redis-py's defaults (retries and no timeout), every connection would wait for a Sentinel that is down.
    """
    timeouts = {"socket_timeout": SENTINEL_TIMEOUT_S, "socket_connect_timeout": SENTINEL_TIMEOUT_S}
    return {**timeouts, "retry": no_retry_policy(), **(overrides or {})}


def no_retry_policy() -> redis.retry.Retry:
    """Return the policy with which redis-py sends each command once."""
    return Retry(backoff.NoBackoff(), 0)
