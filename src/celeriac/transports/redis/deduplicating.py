"""Idempotent sends for kombu's own Redis transport."""

from collections.abc import Sequence
from functools import cache
from typing import Any

from kombu.utils.json import dumps
from msgspec.structs import replace

from celeriac.message.keys import IdempotencyKey
from celeriac.message.wire import KEEP_KEYS_S, pop_idempotency_key, stored_key
from celeriac.plan.brokers import STOCK_REDIS
from celeriac.transports.payload import KombuPayload

#: KEYS: idempotency key, queue. ARGV: lifetime in seconds, message. Returns 1 if stored, or 0 for a duplicate.
_PUSH_ONCE = """
if not redis.call('SET', KEYS[1], '1', 'NX', 'EX', ARGV[1]) then return 0 end
redis.call('LPUSH', KEYS[2], ARGV[2])
return 1
"""
_FIND_ALL = (
    "local found = {} for i, key in ipairs(KEYS) do found[i] = redis.call('EXISTS', key) end return found"
)
_EXPIRE_ALL = "for _, key in ipairs(KEYS) do redis.call('EXPIRE', key, ARGV[1]) end"


@cache
def make_deduplicating_redis_transport(transport: type[Any]) -> type[Any]:
    """Subclass a kombu Redis transport (stock, Sentinel or custom) to deduplicate by idempotency key."""
    channel: Any = transport.Channel

    class DeduplicatingChannel(channel):
        def _put(self, queue: str, message: KombuPayload, **kwargs: Any) -> None:
            idempotency_key = pop_idempotency_key(message.get("headers", {}))
            if idempotency_key is None:
                super()._put(queue, message, **kwargs)
                return
            ready = self._q_for_pri(queue, self._get_message_priority(message, reverse=False))
            # kombu does not add the global key prefix to EVAL's keys, so add it here.
            keys = [
                f"{self.global_keyprefix}celeriac:once:{stored_key(str(idempotency_key))}",
                f"{self.global_keyprefix}{ready}",
            ]
            keep_s = int(self.connection.client.transport_options.get("keep_keys", KEEP_KEYS_S))
            push = (_PUSH_ONCE, 2, *keys, keep_s, dumps(message))
            batch = kwargs.get("_publish_batch")
            if batch is not None:
                batch.add("eval", *push)
                return
            with self.conn_or_acquire() as client:
                client.eval(*push)

        def find_used_keys(self, keys: Sequence[IdempotencyKey]) -> list[IdempotencyKey]:
            names = [f"{self.global_keyprefix}celeriac:once:{key}" for _, key in keys]
            with self.conn_or_acquire() as client:
                counts = client.eval(_FIND_ALL, len(names), *names)
            return [key for key, count in zip(keys, counts, strict=True) if count]

        def expire_keys(self, keys: Sequence[IdempotencyKey], after_s: int) -> None:
            names = [f"{self.global_keyprefix}celeriac:once:{key}" for _, key in keys]
            with self.conn_or_acquire() as client:
                client.eval(_EXPIRE_ALL, len(names), *names, after_s)

    return type(
        "OnceTransport",
        (transport,),
        {"Channel": DeduplicatingChannel, "capabilities": replace(STOCK_REDIS, stores_once=True)},
    )
