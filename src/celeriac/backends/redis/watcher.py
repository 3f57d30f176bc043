"""Waiting for a single result with one round trip, where Celery's subscription needs three."""

from __future__ import annotations

import logging
import math
import threading
import time
from collections.abc import Generator
from contextlib import suppress
from typing import Any

from redis.exceptions import RedisError

from celeriac.compat.redis_connection import create_unpooled_connection
from celeriac.stores.resp import encode_command

#: How often a waiting caller reads its result again, in case a notification was lost.
REREAD_S = 1.0
#: The longest time for which `watch` blocks without yielding.
_POLL_INTERVAL_S = 0.25
_UNSUBSCRIBE = encode_command(["UNSUBSCRIBE"])

logger = logging.getLogger(__name__)


class ResultWatcher:
    """Watches one result at a time, on its own connection with a pool's settings."""

    def __init__(self, pool: Any) -> None:
        self._connection = create_unpooled_connection(pool)
        self._in_use = threading.Lock()

    def watch(self, key: bytes, timeout_s: float | None) -> Generator[bytes | None]:
        """Yield a result's stored payload and each later one, or None after an interval without any.

        The generator ends at the timeout, if the server fails, or at once if another caller is using the watcher.
        """
        if not self._in_use.acquire(blocking=False):
            return
        deadline = time.monotonic() + (math.inf if timeout_s is None else timeout_s)
        reread_at = None
        try:
            while (now := time.monotonic()) < deadline or reread_at is None:
                if reread_at is None or now >= reread_at:
                    yield self._read_and_subscribe(key, is_subscribed=reread_at is not None)
                    reread_at = now + REREAD_S
                else:
                    yield self._receive_payload(min(deadline - now, _POLL_INTERVAL_S))
        except GeneratorExit:
            self._unsubscribe()
        except BaseException as error:
            # A late reply must not be mistaken for the reply to the next request.
            self._connection.disconnect()
            if not isinstance(error, RedisError | OSError):
                raise
            logger.debug("Could not wait for the result %s.", key, exc_info=True)
        else:
            self._unsubscribe()
        finally:
            self._in_use.release()

    def _read_and_subscribe(self, key: bytes, *, is_subscribed: bool) -> bytes | None:
        # A subscribed connection cannot read keys. Redis runs commands that arrive together without interruption, and
        # the periodic reread covers a proxy that separates them.
        request = encode_command(["GET", key]) + encode_command(["SUBSCRIBE", key])
        self._send_request(_UNSUBSCRIBE + request if is_subscribed else request)
        payload: bytes | None = None
        while True:
            # The last messages of the previous subscription come first.
            reply = self._connection.read_response(push_request=True)
            if not isinstance(reply, list):
                payload = reply
            elif reply[0] in (b"subscribe", "subscribe"):
                return payload

    def _receive_payload(self, timeout_s: float) -> bytes | None:
        if not self._connection.can_read(timeout=timeout_s):
            return None
        reply = self._connection.read_response(push_request=True)
        return reply[2] if isinstance(reply, list) and reply[0] in (b"message", "message") else None

    def _unsubscribe(self) -> None:
        # redis-py disconnects if this fails, which also ends the subscription.
        with suppress(RedisError, OSError):
            self._send_request(_UNSUBSCRIBE)

    def _send_request(self, request: bytes) -> None:
        self._connection.send_packed_command([request], check_health=False)
