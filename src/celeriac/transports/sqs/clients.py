"""The boto3 clients of a channel, whose role credentials are replaced before they expire."""

import math
import threading
import time
from collections.abc import Mapping
from typing import Any, NamedTuple

from boto3.session import Session  # type: ignore[import-untyped]
from botocore.config import Config
from botocore.exceptions import NoCredentialsError
lazy from botocore.client import BaseClient

from celeriac.events import emit
from celeriac.transports.sqs.errors import FAILURES

#: Defaults for the transport option `client-config`. botocore's own are five attempts of one minute each. A response
#: that takes longer than a lease would contain messages that other workers have received by then.
_DEFAULTS = Config(
    connect_timeout=5, read_timeout=30, retries={"total_max_attempts": 2}, max_pool_connections=50
)
#: For calls that neither wait nor carry a message. One unanswered renewal must not use up the whole lease.
_QUICK = Config(read_timeout=8)
#: Transport options in seconds, with the same names as in py-amqp.
_TIMEOUT_OPTIONS = ("connect_timeout", "read_timeout")
_ROLE_DURATION_S = 900
_ROLE_RETRY_S = 10.0


class AccessKey(NamedTuple):
    """AWS credentials. If they are all None, botocore finds credentials and refreshes them by itself."""

    key_id: str | None
    secret: str | None
    session_token: str | None = None


def client_config(options: Mapping[str, Any], *, is_quick: bool = False) -> Config:
    """Return botocore's configuration for a connection's transport options."""
    config = _DEFAULTS.merge(_QUICK) if is_quick else _DEFAULTS
    if bounds := {name: options[name] for name in _TIMEOUT_OPTIONS if name in options}:
        # A caller that sets its own timeouts also does its own retries.
        config = config.merge(Config(**bounds, retries={"total_max_attempts": 1}))
    return config.merge(Config(**(options.get("client-config") or {})))


class AssumedRole:
    """The temporary credentials for the transport option `sts_role_arn`. Thread-safe.

    kombu keeps one expiry time for the separate credentials of all queues, so it refreshes only one of them.
    """

    def __init__(self, options: Mapping[str, Any], region: str) -> None:
        self._options, self._region = options, region
        self._lock = threading.Lock()
        self._key = AccessKey(None, None)
        # Wall-clock times, because credentials also expire while the machine is suspended.
        self._refresh_at = self._expires_at = -math.inf

    def access_key(self) -> AccessKey:
        """Return valid credentials. While the current ones last, an STS outage is only logged."""
        if time.time() >= self._refresh_at and self._lock.acquire(blocking=time.time() >= self._expires_at):
            try:
                if time.time() >= self._refresh_at:
                    self._assume_role()
            except FAILURES as error:
                if time.time() >= self._expires_at:
                    raise
                emit("broker", "sqs.role_not_refreshed", error=error)
                self._refresh_at = min(time.time() + _ROLE_RETRY_S, self._expires_at)
            finally:
                self._lock.release()
        return self._key

    def _assume_role(self) -> None:
        options, asked_at = self._options, time.time()
        duration_s = int(options.get("sts_token_timeout", _ROLE_DURATION_S))
        sts = Session().client("sts", region_name=self._region, config=client_config(options, is_quick=True))
        granted = sts.assume_role(
            RoleArn=options["sts_role_arn"], RoleSessionName="Celery", DurationSeconds=duration_s
        )["Credentials"]
        # The requested duration is the better estimate if this host's clock is behind.
        life_s = min(granted["Expiration"].timestamp() - asked_at, duration_s)
        buffer_s = float(options.get("sts_token_buffer_time", 0))
        self._key = AccessKey(granted["AccessKeyId"], granted["SecretAccessKey"], granted["SessionToken"])
        self._expires_at = asked_at + life_s
        self._refresh_at = self._expires_at - max(life_s / 3, buffer_s if buffer_s < life_s else 0)


class ClientCache:
    """Creates and keeps a channel's clients. Thread-safe, and still usable after the channel has closed.

    Args:
        options: The transport options.
        key: The credentials in the broker URL.
        region: The region of queues that name none.
        endpoint_url: The address of an emulator, or None for AWS.
    """

    def __init__(
        self, options: Mapping[str, Any], key: AccessKey, region: str, endpoint_url: str | None
    ) -> None:
        self._options, self._key, self._region, self._endpoint_url = options, key, region, endpoint_url
        self._predefined = {queue["url"]: queue for queue in options.get("predefined_queues", {}).values()}
        self._role = AssumedRole(options, region) if options.get("sts_role_arn") else None
        self._lock = threading.Lock()
        self._sessions: dict[AccessKey, Session] = {}
        self._clients: dict[tuple[AccessKey, str, bool], BaseClient] = {}

    def get(self, url: str | None = None, *, is_quick: bool = False) -> BaseClient:
        """Return the client for a queue URL. Use it for one call only, because its credentials may expire."""
        key, region = self._key, self._region
        if (queue := self._predefined.get(url)) is not None:
            region = queue.get("region", region)
            key = self._role.access_key() if self._role else _access_key_of_queue(queue, key)
        client = self._clients.get((key, region, is_quick))
        return client if client is not None else self._create(key, region, is_quick)

    def quick(self, url: str | None = None) -> BaseClient:
        """Return a client with a short timeout, for calls that neither wait nor carry a message."""
        return self.get(url, is_quick=True)

    def _create(self, key: AccessKey, region: str, is_quick: bool) -> BaseClient:
        with self._lock:
            if key not in self._sessions:
                session = Session(*key)
                if session.get_credentials() is None:
                    # A client that was created now would never look for credentials again.
                    raise NoCredentialsError
                if self._role is not None and key != self._key:
                    self._sessions, self._clients = {}, {}
                self._sessions[key] = session
            if (key, region, is_quick) not in self._clients:
                is_secure = self._options.get("is_secure")
                self._clients[key, region, is_quick] = self._sessions[key].client(
                    "sqs",
                    region_name=region,
                    endpoint_url=self._endpoint_url,
                    use_ssl=is_secure is None or is_secure,
                    config=client_config(self._options, is_quick=is_quick),
                )
            return self._clients[key, region, is_quick]


def _access_key_of_queue(queue: Mapping[str, Any], default: AccessKey) -> AccessKey:
    return AccessKey(
        queue.get("access_key_id", default.key_id),
        queue.get("secret_access_key", default.secret),
        queue.get("session_token"),
    )
