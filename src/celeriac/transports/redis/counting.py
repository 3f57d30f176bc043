"""Counts of the messages in Redis queues, at a cost that does not depend on their length."""

import time
from collections.abc import Sequence
from itertools import batched
from typing import Any

from msgspec.structs import replace

from celeriac.connections.scripts import read_script
from celeriac.message import wire
from celeriac.pending.search_limits import PAGE_BYTES
from celeriac.transports.admin import DEFERRAL_REASONS, DeferredMessageCount, QueueState
from celeriac.transports.redis.client import Client
from celeriac.transports.redis.envelope import sent_time_from_tag
from celeriac.transports.redis.keys import KeyNames
from celeriac.transports.redis.reading import SCRIPTS_FOLDER
from celeriac.units import parse_timestamp

_COUNT = read_script(SCRIPTS_FOLDER / "count.lua")
_COUNT_DEFERRED = read_script(SCRIPTS_FOLDER / "count_deferred.lua")
_QUEUES_PER_REQUEST = 50
#: How often a count is repeated because a new consumer appeared during it.
_MAX_ATTEMPTS = 5
#: The delayed messages of a queue that are inspected in order, and the size of the sample of the others.
_DELAYED_READ, _DELAYED_SAMPLED = 750, 250


class QueueCounter:
    """Counts queues. It remembers their consumers, because a script must be given the keys of their messages."""

    def __init__(self) -> None:
        self._consumers: dict[str, list[bytes]] = {}

    def count(self, server: Client, keys: KeyNames, names: Sequence[str]) -> list[QueueState]:
        """Return the state of each queue, without its deferred messages."""
        self._consumers = {name: self._consumers.get(name, []) for name in names}
        size = 1 if keys.spans_multiple_servers else _QUEUES_PER_REQUEST
        return [state for chunk in batched(names, size) for state in self._count_batch(server, keys, chunk)]

    def _count_batch(self, server: Client, keys: KeyNames, names: Sequence[str]) -> list[QueueState]:
        for _ in range(_MAX_ATTEMPTS):
            known = {name: self._consumers[name] for name in names}
            script_keys = [
                key
                for name, consumers in known.items()
                for key in (
                    *keys.priority_list_keys(name),
                    keys.delayed_set_key(name),
                    keys.leases_key(name),
                    *(keys.held_messages_key(name, consumer.decode()) for consumer in consumers),
                )
            ]
            arguments: list[str | int] = [wire.Queried.sent, *map(len, known.values())]
            replies = dict(zip(names, server.run_script(_COUNT, script_keys, arguments), strict=True))
            self._consumers |= {name: consumers for name, (*_, consumers, _, _) in replies.items()}
            if all(set(self._consumers[name]) <= set(known[name]) for name in names):
                break
        return [_parse_queue_state(name, replies[name], known[name]) for name in names]


def _ready_since(sent: bytes, tag: bytes, eta: bytes) -> float | None:
    sent_at = float(sent) if sent else sent_time_from_tag(tag.decode(errors="replace"))
    if sent_at is None:
        return None
    return max(sent_at, parse_timestamp(eta.decode(errors="replace")) or 0.0)


def _parse_queue_state(name: str, reply: Sequence[Any], known: Sequence[bytes]) -> QueueState:
    lengths, heads, delayed, due, consumers, expired, held = reply
    times = (_ready_since(*head) for head in heads)
    oldest = min((sent for sent in times if sent is not None), default=None)
    return QueueState(
        name=name,
        ready=sum(lengths),
        delayed=delayed,
        due=due,
        unacked=sum(held),
        abandoned=sum(count for consumer, count in zip(known, held, strict=True) if consumer in expired),
        oldest_age_s=None if oldest is None else max(time.time() - oldest, 0.0),
        consumers=len(consumers),
    )


def add_deferred_counts(server: Client, keys: KeyNames, state: QueueState) -> QueueState:
    """Return a queue's state with the number of tasks that are postponed by a rate limit or a circuit breaker."""
    if state.delayed == state.due:
        return state
    is_sampled, rows = server.run_script(
        _COUNT_DEFERRED,
        [keys.delayed_set_key(state.name)],
        (
            wire.Queried.blocked,
            wire.Queried.place,
            state.due,
            _DELAYED_READ,
            _DELAYED_SAMPLED,
            2 * PAGE_BYTES,
            wire.Queried.was_due,
        ),
    )
    deferred = tuple(
        DeferredMessageCount(reason, count, place / 1e6 or None)
        for reason in DEFERRAL_REASONS
        for name, count, place in rows
        if name == reason.encode()
    )
    return replace(state, deferred=deferred, is_estimated=state.is_estimated or bool(is_sampled and deferred))
