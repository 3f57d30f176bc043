"""Fetching and requeueing messages on Redis."""

from __future__ import annotations

import binascii
import hashlib
from base64 import b64decode
from collections.abc import Iterable, Sequence
from itertools import groupby
from operator import attrgetter
from typing import TYPE_CHECKING, Any, NamedTuple

import msgspec

from celeriac.errors import BrokerError
from celeriac.stores.resp import Argument
from celeriac.stores.scripts import PackedKeys
from celeriac.transports import delivery
from celeriac.transports.delivery import BATCH_MAX
from celeriac.transports.payload import MalformedEnvelope, decode_envelope, future_eta
from celeriac.transports.redis.client import TrackingPrefix
from celeriac.transports.redis.envelope import expires_at
from celeriac.transports.redis.lease import MARKS_KEPT_S
from celeriac.transports.redis.notifier import LOOK_EVERY_S, tracking_commands
from celeriac.transports.redis.scripts import FETCH, GIVE_BACK

if TYPE_CHECKING:
    from celeriac.transports.redis.client import Client

#: The number of queue sequences whose packed keys are cached.
_PACKED_MAX = 200
#: The maximum number of acknowledgements in one fetch, which is limited by Lua's stack.
ACKS_MAX = 1000


class HeldMessage(NamedTuple):
    """A reference to a fetched, unacknowledged message.

    Attributes:
        number: Its number in the queue, or 0 if it was consumed without acknowledgement.
        consumer: The id under which it was fetched.
        mark: Its SHA-1 if it has been redelivered, and otherwise empty.
    """

    queue: str
    number: int
    consumer: str
    mark: str = ""

    @property
    def tag(self) -> str:
        """The delivery tag."""
        return f"{self.number}-{self.consumer}-{self.queue}"


class FetchedMessage(NamedTuple):
    """A fetched message. `deliveries` counts earlier worker crashes, and is None unless it has been redelivered."""

    held: HeldMessage
    priority: int
    deliveries: int | None
    raw: bytes


class RedisDeliverer(delivery.MessageDeliverer[FetchedMessage]):
    """Delivers messages from a channel's Redis lists."""

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self._packed: dict[tuple[str, ...], tuple[PackedKeys, TrackingPrefix]] = {}
        #: The queues from which a fetch without a reply may have leased messages.
        self._in_doubt: set[str] = set()
        self._has_taken = False

    @property
    def poll_interval_s(self) -> float:
        lease = self._channel.lease
        tells = lease is None or all(
            server.supports_client_tracking for server in lease.server.used_server_clients
        )
        return super().poll_interval_s if tells else LOOK_EVERY_S

    def _queue_of_item(self, item: FetchedMessage) -> str:
        return item.held.queue

    def _tag_of_item(self, item: FetchedMessage) -> str:
        return item.held.tag

    def _is_leased(self, item: FetchedMessage) -> bool:
        return item.held.number > 0

    def payload_if_deliverable(self, item: FetchedMessage) -> dict[str, Any] | None:
        payload = to_payload(item)
        wall, held = self._clock.wall(), item.held
        ttl_s = self._channel.message_ttl_s(held.queue)
        expires = expires_at(payload["headers"], payload["properties"], ttl_s)
        if expires is not None and expires <= wall:
            self._channel.delete_undelivered(held)
            return None
        takes_early = self._channel.connection.takes_early
        if held.number and not takes_early and (due := future_eta(payload["headers"], wall)) is not None:
            # A stock producer sent it early. Store it with the delayed messages, so that it does not occupy the worker.
            self._channel.move_to_delayed_set(held, due)
            return None
        if (item.deliveries or 0) >= self._channel.connection.letters_after:
            self._channel.dead_letter(
                item, f"its worker died {item.deliveries} times while running it", "poison"
            )
            return None
        tag = held.tag
        if held.mark:
            self._channel.marks[tag] = held.mark
        properties = payload["properties"]
        sent_as = properties.get("delivery_tag")
        properties["delivery_tag"] = tag
        properties["delivery_info"] = {
            "exchange": "",
            "routing_key": held.queue,
            "queue": held.queue,
            "priority": item.priority,
            "redelivered": item.deliveries is not None,
            "deliveries": item.deliveries or 0,
        }
        if takes_early:
            properties["delivery_info"]["sent_as"] = str(sent_as)
        return payload

    def _fetch_batch(self, wall: float) -> Sequence[FetchedMessage]:
        lease = self._channel.lease
        # Skip unreachable servers, which would block the loop. The lease thread keeps trying to reach them.
        acking, unacked_only = (
            [*filter(lease.is_queue_reachable, queues)] for queues in self._channel.consumed_queues()
        )
        if not (acking or unacked_only):
            return ()
        if self._has_taken:
            # The last fetch changed the lists, and its own notifications would wake the loop needlessly.
            for server in lease.server.used_server_clients:
                server.notifier.discard_notifications()
        found = self.fetch(acking, unacked_only, self._fetch_capacity(), tracks=True)
        return self._channel.order.sort_into_delivery_order(
            found, self._queue_of_item, attrgetter("priority")
        )

    def fetch(
        self, acking: list[str], unacked_only: list[str], room: int, *, tracks: bool = False
    ) -> list[FetchedMessage]:
        """Fetch up to `room` messages, and send the pending acknowledgements in the same request.

        A consumer passes `tracks`. The server then reports changes, and queues that are consumed without
        acknowledgements are fetched in full batches.

        Raises:
            BrokerError: If the call fails. The next fetch returns any messages that it leased.
        """
        channel = self._channel
        consumer = channel.lease.consumer
        if self._in_doubt and (missed := self._recover_unconfirmed(consumer, acking, room)):
            return missed
        acked = channel.qos.take_buffered_acks()
        carried = [held for held in acked[:ACKS_MAX] if held.consumer == consumer and held.queue in acking]
        channel.qos.rebuffer_acks(acked[ACKS_MAX:])
        if len(carried) < len(acked[:ACKS_MAX]):
            self._write_acks_separately([held for held in acked[:ACKS_MAX] if held not in carried], carried)
        self.next_due_time = None
        queues = (*acking, *unacked_only)
        if not channel.keys.are_spread:
            return self._fetch_from_server(queues, acking, carried, room, tracks=tracks)
        found: list[FetchedMessage] = []
        first_error: BrokerError | None = None
        share = channel.order.fetch_limit_per_queue(room, acking)
        for queue in queues:
            queue_acks = [held for held in carried if held.queue == queue]
            left = max(min(room - len(found), share), 0)
            if room > 0 and not left and not queue_acks:
                continue
            try:
                found += self._fetch_from_server((queue,), acking, queue_acks, left, tracks=tracks)
            except BrokerError as error:
                # The other queues may be on masters that are available.
                first_error = first_error or error
        self._has_taken = bool(found)
        if first_error is not None and not found:
            raise first_error
        return found

    def _fetch_from_server(
        self,
        queues: tuple[str, ...],
        acking: list[str],
        carried: list[HeldMessage],
        capacity: int,
        *,
        tracks: bool,
    ) -> list[FetchedMessage]:
        """Fetch from queues on one server, and write their acknowledgements."""
        channel, lease = self._channel, self._channel.lease
        consumer = lease.consumer
        has_unacked = any(queue not in acking for queue in queues)
        unacked_room = BATCH_MAX if tracks else capacity
        arguments: list[Argument] = [consumer, capacity, unacked_room if has_unacked and capacity >= 0 else 0]
        share = channel.order.fetch_limit_per_queue(capacity, [queue for queue in queues if queue in acking])
        arguments += [share, int(channel.order.lowest_first)]
        for queue in queues:
            queue_acks = [held for held in carried if held.queue == queue] if carried else ()
            marks = [held.mark for held in queue_acks if held.mark]
            arguments += [
                int(queue in acking),
                len(queue_acks),
                *(held.number for held in queue_acks),
                len(marks),
                *marks,
            ]
        keys, ahead = self._fetch_keys_and_tracking(queues, consumer)
        try:
            removed, holds_lease, due, runs, bodies, notes = lease.server.run(
                FETCH, keys, arguments, ahead if tracks else None
            )
        except BrokerError:
            channel.qos.rebuffer_acks(carried)
            channel.qos.in_doubt = True
            self._in_doubt.update(queue for queue in queues if queue in acking)
            raise
        channel.qos.report_late_acks(len(carried) - removed)
        if due:
            self.next_due_time = min(float(due) / 1000, self.next_due_time or float(due) / 1000)
        if not holds_lease:
            lease.on_expired(consumer)
        self._has_taken = bool(runs)
        return list(_parse_fetch_reply(queues, acking, consumer, runs, bodies, notes)) if runs else []

    def _fetch_keys_and_tracking(
        self, queues: tuple[str, ...], consumer: str
    ) -> tuple[PackedKeys, TrackingPrefix]:
        """Return the encoded script keys for these queues, and the commands that track them."""
        key = (*queues, consumer)
        packed = self._packed.get(key)
        if packed is None:
            keys = self._channel.keys
            watched = [
                name
                for queue in queues
                for name in (*keys.priority_list_keys(queue), keys.delayed_set_key(queue))
            ]
            if len(self._packed) > _PACKED_MAX:
                self._packed.clear()
            packed = self._packed[key] = (
                PackedKeys(
                    [name for queue in queues for name in keys.script_keys_for_queue(queue, consumer)]
                ),
                tracking_commands(watched),
            )
        return packed

    def _write_acks_separately(self, apart: list[HeldMessage], carried: list[HeldMessage]) -> None:
        """Send the acks that a fetch cannot include: those for other queues or for an earlier consumer id."""
        try:
            removed = self._channel.remove_acked(apart)
        except BrokerError:
            self._channel.qos.rebuffer_acks([*apart, *carried])
            self._channel.qos.in_doubt = True
            raise
        self._channel.qos.report_late_acks(len(apart) - removed)

    def _recover_unconfirmed(
        self, consumer: str, queues: Iterable[str], capacity: int
    ) -> list[FetchedMessage]:
        """Recover the messages that an earlier fetch reserved before its reply was lost.

        Up to `capacity` of them are returned, and the rest are requeued.

        Requeueing all of them would loop forever on a message that is too large to arrive within the timeout.
        """
        known = {(held.queue, held.number) for held in self._channel.unsettled_messages()}
        doubtful = self._in_doubt.intersection(queues)
        lost = [
            HeldMessage(queue, number, consumer)
            for queue in doubtful
            for number in self._held_message_numbers(queue, consumer)
            if (queue, number) not in known
        ]
        capacity = max(capacity, 0)
        self.requeue_held(lost[capacity:], "-")
        missed = [found for held in lost[:capacity] if (found := self._read_held_message(held)) is not None]
        self._in_doubt -= doubtful
        return missed

    def _requeue_items(self, items: Sequence[FetchedMessage]) -> None:
        self.requeue_held([item.held for item in items], "-")

    def read_other_consumer_messages(self, queue: str, consumer: str) -> list[FetchedMessage]:
        """Read another consumer's messages from a queue, oldest first, without taking them over."""
        found = [
            self._read_held_message(HeldMessage(queue, number, consumer))
            for number in self._held_message_numbers(queue, consumer)
        ]
        return [item for item in found if item is not None]

    def _held_message_numbers(self, queue: str, consumer: str) -> list[int]:
        """Return the numbers of a consumer's messages from a queue, oldest first."""
        keys = self._channel.keys
        return sorted(
            map(int, self._channel.lease.server.call("HKEYS", keys.held_messages_key(queue, consumer)))
        )

    def _read_held_message(self, held: HeldMessage) -> FetchedMessage | None:
        """Read a leased message, or return None if it has been acknowledged or requeued."""
        server, keys = self._channel.lease.server, self._channel.keys
        parked = server.call("HGET", keys.held_messages_key(held.queue, held.consumer), held.number)
        if parked is None:
            return None
        raw = parked[1:]
        mark = message_hash(raw)
        count = server.call("HGET", keys.crash_counts_key(held.queue), mark)
        if count is None:
            return FetchedMessage(held, int(parked[:1]), None, raw)
        return FetchedMessage(held._replace(mark=mark), int(parked[:1]), int(count), raw)

    def requeue_held(self, helds: Sequence[HeldMessage], mark: str, server: Client | None = None) -> int:
        """Requeue messages at their original positions, and return how many the consumer still held.

        `mark` is "-" for undelivered messages, "0" to flag them as redelivered, and "1" to also count a crash.
        `server` defaults to the lease's client.
        """
        requeued = 0
        server, keys = server or self._channel.lease.server, self._channel.keys
        ordered = sorted(helds, key=lambda held: (held.queue, held.consumer, -held.number))
        for (queue, consumer), group in groupby(ordered, key=lambda held: (held.queue, held.consumer)):
            numbers = [held.number for held in group]
            requeued += server.run(
                GIVE_BACK, keys.script_keys_for_queue(queue, consumer), (mark, MARKS_KEPT_S, *numbers)
            )
        return requeued


def to_payload(item: FetchedMessage) -> dict[str, Any]:
    """Decode a stored message, including its body.

    Raises:
        MalformedEnvelope: If it is invalid.
    """
    payload = decode_envelope(item.raw)
    encoding = payload["properties"].pop("body_encoding", None)
    body = payload.get("body")
    if not isinstance(body, str | None):
        raise MalformedEnvelope(f"the body is {type(body).__name__}, not text")
    if encoding == "base64" and body:
        try:
            payload["body"] = _from_base64(body)
        except (binascii.Error, ValueError) as error:
            raise MalformedEnvelope(f"the body is not base64: {error}") from error
    elif encoding not in (None, "base64", "utf-8"):
        raise MalformedEnvelope(f"the body is encoded by {str(encoding)[:40]!r}")
    else:
        payload["body"] = body or ""
    return payload


def _from_base64(body: str) -> bytes:
    try:
        # This is faster than the standard library.
        return msgspec.convert(body, bytes)
    except msgspec.ValidationError:
        # The standard library accepts other padding.
        return b64decode(body, validate=True)


def _parse_fetch_reply(
    queues: Sequence[str],
    acking: Sequence[str],
    consumer: str,
    runs: bytes,
    bodies: list[bytes],
    notes: bytes,
) -> Iterable[FetchedMessage]:
    """Parse the reply of fetch.lua, which documents the format."""
    counts: dict[int, int] = {}
    for note in notes.split():
        noted, count = note.split(b":")
        counts[int(noted)] = int(count)
    rest = iter(bodies)
    messages = b""
    place = start = 0
    for run in runs.split(b";"):
        queue_index, priority, number, *lengths = map(int, run.split())
        queue = queues[queue_index]
        is_acked = queue in acking
        for length in lengths:
            while start == len(messages) and length:
                messages, start = next(rest), 0
            raw = messages[start : start + length]
            start += length
            deliveries = counts.get(place)
            mark = "" if deliveries is None else message_hash(raw)
            yield FetchedMessage(
                HeldMessage(queue, number if is_acked else 0, consumer, mark), priority, deliveries, raw
            )
            number += 1
            place += 1


def message_hash(raw: bytes) -> str:
    """Return the hash by which the scripts identify a message."""
    return hashlib.sha1(raw, usedforsecurity=False).hexdigest()
