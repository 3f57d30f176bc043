"""What a channel has in hand, under numbers that outlive its connection."""

from __future__ import annotations

from collections import OrderedDict, deque
from typing import Any

from celeriac import wire

#: acks that may not have arrived when a connection is lost
_LATEST = 1000
#: settled deliveries whose copies are waited for, at most
_SETTLED_MAX = 10_000

_NONE: dict[str, Any] = {}
#: headers that tell apart messages of one task id, where the sender gives them no id of their own
_TELLING = (
    *("task", "argsrepr", "kwargsrepr", "retries", "eta", "replaced_task_nesting"),
    *(wire.GENERATION, wire.HELD, wire.SENT),
)

#: tells a message from all others, those of the same task's other attempts included
Identity = tuple[Any, ...]


def identity_of(raw: Any) -> Identity | None:
    """Return what a message of py-amqp has in common with its copies only; None if it names no task."""
    properties = raw.properties
    get = (properties.get("application_headers") or _NONE).get
    task_id = get("id")
    if not isinstance(task_id, str):
        return None
    return task_id, properties.get("message_id"), *map(get, _TELLING)


def _key(identity: Identity) -> Identity:
    """Return it as a key of a dict, which a message that is no task might not be fit for."""
    return tuple(map(str, identity))


class Deliveries:
    """The deliveries of one channel.

    RabbitMQ gives back what was unacked when a connection is lost. The copy of a task that is still in hand becomes
    its delivery, and the copy of one that was settled is settled at once: neither runs again.
    """

    def __init__(self) -> None:
        self._last = self._before = 0
        self._held: dict[int, Identity | None] = {}
        self._copies: dict[int, int] = {}
        self._lost: dict[Identity, int] = {}
        self._latest: deque[Identity] = deque(maxlen=_LATEST)
        self._settled: OrderedDict[Identity, None] = OrderedDict()

    def take(self, tag: int, identity: Identity | None) -> int:
        """Add a delivery to those in hand. tag: the broker's. Returns: its number here."""
        number = self._last = self._before + tag
        self._held[number] = identity
        return number

    def tag_of(self, number: int) -> int | None:
        """Return the broker's tag for a delivery; None if it has given the message back."""
        return number - self._before if number > self._before else self._copies.get(number)

    def end(self, number: int, *, is_settled: bool = True) -> None:
        """Let go of a delivery. is_settled: a copy of it must not run."""
        identity = self._held.pop(number, None)
        is_lost = self.tag_of(number) is None
        self._copies.pop(number, None)
        if identity is None:
            return
        if is_lost:
            self._lost.pop(_key(identity), None)
        if is_settled:
            if is_lost:
                self._settle(identity)
            else:
                self._latest.append(identity)

    def first_tag(self) -> int | None:
        """Return the smallest tag that is in hand; None if none is."""
        # In one step: other threads may take and end some meanwhile.
        held = tuple(self._held)
        fresh = next((number - self._before for number in held if number > self._before), None)
        return min((*self._copies.values(), *(() if fresh is None else (fresh,))), default=None)

    def is_copy(self, tag: int, identity: Identity | None) -> bool | None:
        """Return whether a message that was delivered before is a copy of one in hand, whose delivery it then is.

        Returns: None for the copy of one that was settled.
        """
        if identity is None:
            return False
        key = _key(identity)
        if key in self._settled:
            del self._settled[key]
            self._latest.append(identity)  # this ack may be lost as well
            return None
        number = self._lost.pop(key, None)
        if number is None:
            return False
        self._copies[number] = tag
        return True

    def begin_anew(self) -> None:
        """Forget all of them, which the broker has requeued; it will count from 1 again."""
        self._before = self._last
        self._copies.clear()
        self._lost = {
            _key(identity): number for number, identity in self._held.items() if identity is not None
        }
        for identity in self._latest:
            self._settle(identity)
        self._latest.clear()

    def _settle(self, identity: Identity) -> None:
        self._settled[_key(identity)] = None
        if len(self._settled) > _SETTLED_MAX:
            self._settled.popitem(last=False)
