"""Read-only inspection of the Redis broker."""

from __future__ import annotations

import math
import re
import time
from base64 import b64encode
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import closing, suppress
from typing import Any, Literal

import msgspec
from kombu.exceptions import OperationalError

from celeriac.errors import BrokerUnavailable
from celeriac.message import TaskMessage, wire
from celeriac.plan import Plan
from celeriac.plan.brokers import cluster_node_urls
from celeriac.stores.redis_errors import CONNECTION_ERRORS
from celeriac.stores.resp import Argument
from celeriac.stores.scripts import LuaScript
from celeriac.transports.admin import (
    DEFERRAL_REASONS,
    MAILBOX_SUFFIX,
    ConsumerState,
    DeferredMessageCount,
    MessageLocation,
    MessageMatch,
    QueueState,
    is_control_or_event_queue,
    to_message_match,
)
from celeriac.transports.payload import MalformedEnvelope, decode_envelope
from celeriac.transports.readings import ClusterNode, ServerState
from celeriac.transports.redis.client import Client
from celeriac.transports.redis.delivery import (
    FetchedMessage,
    UnackedMessageRef,
    message_sha1,
    to_kombu_payload,
)
from celeriac.transports.redis.envelope import sent_time_from_tag
from celeriac.transports.redis.errors import to_broker_error
from celeriac.transports.redis.keys import PRIORITIES, KeyNames
from celeriac.transports.redis.server import read_server_state
from celeriac.transports.settings import BrokerSettings

#: The number of messages that a search reads per request.
_PAGE_SIZE = 500
_TIMEOUT_S = 3.0
#: How often a count is repeated because a new consumer appeared during it.
_MAX_COUNT_ATTEMPTS = 5
_REDISCOVER_S = 30.0
_DEFERRAL_GAP = 5000
#: For a range of a queue's delayed messages, returns each reason for deferral, its count and its earliest place.
_COUNT_DEFERRED = LuaScript(
    f"local REASON, PLACE = '\"{wire.Queried.blocked}\":', '\"{wire.Queried.place}\":'"
    """
local function value_of(raw, header, pattern)
  local _, last = string.find(raw, header, 1, true)
  return last and string.match(raw, pattern, last + 1)
end
local rows, by_reason = {}, {}
for _, raw in ipairs(redis.call('ZRANGE', KEYS[1], ARGV[1], ARGV[2])) do
  local reason = value_of(raw, REASON, '^ ?"(%l+)"')
  if reason then
    local row, place = by_reason[reason], tonumber(value_of(raw, PLACE, '^ ?(%d+)') or 0)
    if not row then
      row = {reason, 0, 0}
      by_reason[reason], rows[#rows + 1] = row, row
    end
    row[2] = row[2] + 1
    if place > 0 and place < 2 ^ 53 and (row[3] == 0 or place < row[3]) then row[3] = place end
  end
end
return rows
"""
)


class RedisAdmin:
    """The `BrokerAdmin` for Redis. It also sees the queues and the reserved messages of stock Celery."""

    is_searchable = True

    def __init__(self, settings: BrokerSettings) -> None:
        self._connection = settings.create_connection(_TIMEOUT_S)
        self._configured_queues = settings.queues
        # The settings of a plan that declares no queues contain only the dead-letter queue.
        self._discovers_queues = len(settings.queues) <= 1
        self._discovered: tuple[float, set[str]] | None = None
        self._client_and_key_names: tuple[Client, KeyNames] | None = None

    def _get_client_and_key_names(self) -> tuple[Client, KeyNames]:
        """Return the Redis client and the builder of key names, connecting first if necessary."""
        if self._client_and_key_names is not None and self._connection.has_failover_urls:
            try:
                self._client_and_key_names[0].run_command("TIME")
            except BrokerUnavailable:
                # The client is bound to one address. Reconnect, so that a failover URL can take over.
                self.close()
                self._connection = self._connection.clone()
        if self._client_and_key_names is None:
            try:
                self._connection.ensure_connection(max_retries=0)
                channel: Any = self._connection.default_channel
            except OperationalError as error:  # kombu wraps the original error.
                cause = error.__cause__
                raise to_broker_error(
                    cause if isinstance(cause, Exception) else error, self._connection.as_uri()
                ) from error
            except (*CONNECTION_ERRORS, *self._connection.connection_errors) as error:
                raise to_broker_error(error, self._connection.as_uri()) from error
            self._client_and_key_names = channel.create_dedicated_client(Client), channel.keys
        return self._client_and_key_names

    def queues(self, only: Collection[str] | None = None) -> list[QueueState]:
        """Return the state of all queues, including Celery's internal ones, or of those in `only`.

        Messages that stock Celery workers have reserved are counted only if `only` is None.
        """
        server, keys = self._get_client_and_key_names()
        names = self._known_queue_names() if only is None else sorted(only)
        now = time.time()
        seconds, microseconds = server.run_command("TIME")
        server_now = int(seconds) + int(microseconds) / 1e6
        readers: list[list[str]] = [[] for _ in names]
        for _ in range(_MAX_COUNT_ATTEMPTS):
            # Count ready and held messages atomically, so that a message that is being fetched is not missed.
            replies = server.run_pipelined_transactions(
                (
                    *_queue_state_commands(keys, name, server_now),
                    *(("HLEN", keys.held_messages_key(name, reader)) for reader in known),
                )
                for name, known in zip(names, readers, strict=True)
            )
            held = [
                {reader: reply.pop() for reader in reversed(known)}
                for reply, known in zip(replies, readers, strict=True)
            ]
            seen = [[reader.decode() for reader in reply[-1]] for reply in replies]
            if all(
                set(current_readers) <= set(known)
                for current_readers, known in zip(seen, readers, strict=True)
            ):
                break
            readers = seen
        stock_held = (
            Counter(queue for queue, _ in self._kombu_key_reader.iter_unacked_messages())
            if only is None
            else Counter()
        )
        states = [
            _parse_queue_state(name, replies, counts, stock_held[name], now)
            for name, replies, counts in zip(names, replies, held, strict=True)
        ]
        return states if only is not None else list(map(self._add_deferred_task_counts, states))

    def _add_deferred_task_counts(self, state: QueueState) -> QueueState:
        """Return a queue's state with the number of tasks that are postponed by a rate limit or a circuit breaker.

        The scan stops after `_DEFERRAL_GAP` consecutive delayed messages without such a task.
        """
        server, keys = self._get_client_and_key_names()
        counts: Counter[str] = Counter()
        places: dict[str, int] = {}
        start, give_up_at = state.due, state.due + _DEFERRAL_GAP
        while start < min(state.delayed or 0, give_up_at):
            end = min(start + _PAGE_SIZE, state.delayed or 0)
            for encoded, count, place in server.run_script(
                _COUNT_DEFERRED, [keys.delayed_set_key(state.name)], (start, end - 1)
            ):
                reason, give_up_at = encoded.decode(), end + _DEFERRAL_GAP
                counts[reason] += count
                if place:
                    places[reason] = min(places.get(reason, place), place)
            start = end
        deferred = (
            DeferredMessageCount(reason, counts[reason], places[reason] / 1e6 if reason in places else None)
            for reason in DEFERRAL_REASONS
            if counts[reason]
        )
        return msgspec.structs.replace(state, deferred=tuple(deferred))

    @property
    def _kombu_key_reader(self) -> _KombuKeyReader:
        server, keys = self._get_client_and_key_names()
        return _KombuKeyReader(server, keys, self._connection.default_channel)

    def workers_without_lease(self) -> list[str]:
        leased = {queue for consumer in self.consumers() for queue in consumer.queues}
        return sorted(
            queue.removesuffix(MAILBOX_SUFFIX)
            for queue in self._kombu_key_reader.control_queue_names() - leased
        )

    def _discover_queues(self) -> set[str]:
        if not self._discovers_queues:
            return set()
        if self._discovered is None or time.monotonic() > self._discovered[0]:
            self._discovered = time.monotonic() + _REDISCOVER_S, self._kombu_key_reader.discover_queue_names()
        return self._discovered[1]

    def _known_queue_names(self) -> list[str]:
        """Return the queues that are declared, consumed, listed in the settings or discovered."""
        server, keys = self._get_client_and_key_names()
        declared = {name.decode() for name in server.run_command("SMEMBERS", keys.queues)}
        consumed = (name for consumer in self.consumers() for name in consumer.queues)
        return sorted({*declared, *self._configured_queues, *consumed, *self._discover_queues()})

    def _count_held_messages(self, readers: Sequence[tuple[str, str]]) -> dict[tuple[str, str], int]:
        """Count the held messages for each pair of a queue and a consumer id."""
        server, keys = self._get_client_and_key_names()
        counts = (
            server.run_pipeline([("HLEN", keys.held_messages_key(*reader)) for reader in readers])
            if readers
            else []
        )
        return dict(zip(readers, counts, strict=True))

    def consumers(self) -> list[ConsumerState]:
        """Return the consumers that hold a lease, including dead ones that have not been removed yet."""
        server, keys = self._get_client_and_key_names()
        replies = server.run_pipeline((("ZRANGE", keys.consumers, 0, -1), ("SMEMBERS", keys.queues)))
        queues = {*(name.decode() for name in replies[1]), *self._configured_queues}
        # Workers of releases before this set are known by their leases.
        leases = (
            server.run_pipeline([("ZRANGE", keys.leases_key(queue), 0, -1) for queue in queues])
            if queues
            else []
        )
        ids = sorted({reader.decode() for readers in (replies[0], *leases) for reader in readers})
        fields = ("name", "host", "pid", "queues", "running", "grace_ms")
        commands = [
            command
            for key in map(keys.consumer_key, ids)
            for command in (("HMGET", key, *fields), ("PTTL", key))
        ]
        details = server.run_pipeline(commands) if ids else []
        known = {
            consumer_id: (*detail, ttl_ms)
            for consumer_id, detail, ttl_ms in zip(ids, details[::2], details[1::2], strict=True)
            if detail[0] is not None
        }
        queues_by_consumer = {
            consumer_id: tuple(detail[3].decode().split("\n")) if detail[3] else ()
            for consumer_id, detail in known.items()
        }
        held = self._count_held_messages(
            [(queue, consumer_id) for consumer_id, names in queues_by_consumer.items() for queue in names]
        )
        states = [
            ConsumerState(
                id=consumer_id,
                name=name.decode(),
                host=host.decode(),
                pid=int(pid),
                queues=queues_by_consumer[consumer_id],
                unacked=sum(held[queue, consumer_id] for queue in queues_by_consumer[consumer_id]),
                running=len(_parse_running_messages(running)),
                # Workers of earlier releases do not say by how much their entry outlives their lease.
                is_expired=grace_ms is not None and ttl_ms < int(grace_ms),
            )
            for consumer_id, (name, host, pid, _, running, grace_ms, ttl_ms) in known.items()
        ]
        return sorted(states, key=lambda state: (state.name, state.id))

    def find(self, task_id: str, queue: str | None = None) -> MessageLocation | None:
        """Locate a task's message. This reads all messages in the worst case."""
        server, keys = self._get_client_and_key_names()
        for name in self._known_queue_names() if queue is None else [queue]:
            for found in self._find_task_in_queue(server, keys, name, task_id):
                return found
        for name, raw in self._kombu_key_reader.iter_unacked_messages(task_id) if queue is None else ():
            if held := self._build_location_if_task_matches(name, raw, task_id, "fetched"):
                return held
        return None

    def search_messages(self, text: str, at_most: int = 100) -> list[MessageMatch]:
        """Return the tasks whose messages contain `text`. This reads all messages."""
        server, keys = self._get_client_and_key_names()
        needles = _encoded_search_patterns(text)
        found: list[MessageMatch] = []
        for queue in self._known_queue_names():
            for raw in self._iter_raw_messages(server, keys, queue):
                if any(needle in raw for needle in needles):
                    with suppress(MalformedEnvelope):
                        payload = to_kombu_payload(
                            FetchedMessage(UnackedMessageRef(queue, 0, ""), 0, None, raw)
                        )
                        match = to_message_match(payload["headers"], payload["body"])
                        found += [match] if match is not None else []
                if len(found) >= at_most:
                    return found
        return found

    def _iter_raw_messages(self, server: Client, keys: KeyNames, queue: str) -> Iterator[bytes]:
        for key in keys.priority_list_keys(queue):
            start = 0
            while page := server.run_command("LRANGE", key, start, start + _PAGE_SIZE - 1):
                yield from page
                start += _PAGE_SIZE
        yield from (member[1:] for member in server.run_command("ZRANGE", keys.delayed_set_key(queue), 0, -1))
        for reader in server.run_command("ZRANGE", keys.leases_key(queue), 0, -1):
            yield from (
                entry[1:]
                for entry in server.run_command("HVALS", keys.held_messages_key(queue, reader.decode()))
            )

    def _find_task_in_queue(
        self, server: Client, keys: KeyNames, queue: str, task_id: str
    ) -> Iterator[MessageLocation]:
        wanted = task_id.encode()
        ahead = 0
        is_lowest_first = (self._connection.transport_options or {}).get("priority_order") == "lowest_first"
        for priority in PRIORITIES if is_lowest_first else reversed(PRIORITIES):
            key, start = keys.ready_list_key(queue, priority), -1
            while page := server.run_command("LRANGE", key, start - _PAGE_SIZE + 1, start):
                for raw in reversed(page):
                    if wanted in raw and (
                        found := self._build_location_if_task_matches(
                            queue, raw, task_id, "ready", ahead=ahead
                        )
                    ):
                        yield found
                    ahead += 1
                start -= _PAGE_SIZE
        for member, due in _field_value_pairs(
            server.run_command("ZRANGE", keys.delayed_set_key(queue), 0, -1, "WITHSCORES")
        ):
            if wanted in member and (
                found := self._build_location_if_task_matches(
                    queue, member[1:], task_id, "delayed", due_at=float(due) / 1000
                )
            ):
                yield found
        for reader in server.run_command("ZRANGE", keys.leases_key(queue), 0, -1):
            consumer = reader.decode()
            for number, entry in _field_value_pairs(
                server.run_command("HGETALL", keys.held_messages_key(queue, consumer))
            ):
                if wanted in entry:
                    # The list of running messages is up to a second old.
                    is_running = (queue, int(number)) in _parse_running_messages(
                        server.run_command("HGET", keys.consumer_key(consumer), "running")
                    )
                    holder = next(
                        (candidate for candidate in self.consumers() if candidate.id == consumer), None
                    )
                    found = self._build_location_if_task_matches(
                        queue, entry[1:], task_id, "running" if is_running else "fetched", consumer=holder
                    )
                    if found:
                        yield found

    def _build_location_if_task_matches(
        self,
        queue: str,
        raw: bytes,
        task_id: str,
        state: Literal["ready", "delayed", "fetched", "running"],
        *,
        ahead: int | None = None,
        due_at: float | None = None,
        consumer: ConsumerState | None = None,
    ) -> MessageLocation | None:
        try:
            payload = decode_envelope(raw)
        except MalformedEnvelope:
            return None
        headers = payload["headers"]
        if headers.get("id") != task_id:
            return None
        server, keys = self._get_client_and_key_names()
        crashes = server.run_command("HGET", keys.crash_counts_key(queue), message_sha1(raw))
        message = TaskMessage(headers=headers)
        return MessageLocation(
            queue=queue,
            task=message.name or None,
            state=state,
            ahead=ahead,
            due_at=due_at,
            sent_at=_message_sent_time(raw),
            consumer=consumer,
            deliveries=int(crashes or 0),
            key=message.key or "",
            deferred_by=message.blocked,
            preview=wire.task_preview_from_headers(headers),
        )

    def read_server_state(self) -> ServerState:
        """Return the server's state. On a cluster, return that of the master closest to its memory limit."""
        server, _ = self._get_client_and_key_names()
        return max(
            map(read_server_state, server.all_server_clients),
            key=lambda item: item.used_bytes / (item.max_bytes or math.inf),
        )

    def cluster_nodes(self) -> list[ClusterNode]:
        """Return the nodes of a Redis Cluster, as reported by the first master that responds."""
        *others, last = self._get_client_and_key_names()[0].all_server_clients
        for master in others:
            with suppress(BrokerUnavailable):
                return _parse_cluster_nodes(master.run_command("CLUSTER", "NODES"))
        return _parse_cluster_nodes(last.run_command("CLUSTER", "NODES"))

    def close(self) -> None:
        if self._client_and_key_names is not None:
            self._client_and_key_names[0].disconnect()
            self._client_and_key_names = None
        try:
            self._connection.release()
        except BrokerUnavailable:
            self._connection.collect()


class _KombuKeyReader:
    """Reads the keys that kombu's own transport maintains. That transport does not support Redis Cluster."""

    def __init__(self, server: Client, keys: KeyNames, channel: Any) -> None:
        self._server = server
        self._is_supported = not keys.spans_multiple_servers
        self._prefix: str = channel.global_keyprefix or ""
        self._separator: str = channel.sep
        self._bindings: str = self._prefix + channel.keyprefix_queue
        self._unacked: str = self._prefix + channel.unacked_key

    def control_queue_names(self) -> set[str]:
        """Return the remote control queues of all workers."""
        return (
            self._read_queues_in_binding_set(self._bindings % MAILBOX_SUFFIX.lstrip("."))
            if self._is_supported
            else set()
        )

    def discover_queue_names(self) -> set[str]:
        """Return the queues that have a binding or contain a task. This scans all keys of the database."""
        keys = set(self._scan_keys(self._bindings % "", "set")) - {self._bindings % "celeryev"}
        names = {name for key in keys for name in self._read_queues_in_binding_set(key)}
        for key in self._scan_keys(self._prefix, "list"):
            with suppress(MalformedEnvelope):
                if "task" in decode_envelope(self._server.run_command("LINDEX", key, -1))["headers"]:
                    name = key.removeprefix(self._prefix)
                    queue, _, priority = name.rpartition(self._separator)
                    names.add(queue if queue and priority.isdigit() else name)
        return {name for name in names if name and not is_control_or_event_queue(name)}

    def iter_unacked_messages(self, containing: str = "") -> Iterator[tuple[str, bytes]]:
        """Yield the routing key and the envelope of each message that a stock worker is holding."""
        cursor, needle = 0, containing.encode()
        while self._is_supported:
            cursor, pairs = self._server.run_command("HSCAN", self._unacked, cursor, "COUNT", _PAGE_SIZE)
            for entry in pairs[1::2]:
                if needle in entry:
                    with suppress(msgspec.DecodeError):
                        envelope, _, routing_key = _decode_unacked(entry)
                        yield routing_key or "", bytes(envelope)
            if not int(cursor):
                return

    def _read_queues_in_binding_set(self, key: str) -> set[str]:
        # A member consists of the routing key, the pattern and the queue.
        members = (member.decode(errors="replace") for member in self._server.run_command("SMEMBERS", key))
        return {member.split(self._separator, 2)[-1] for member in members}

    def _scan_keys(self, prefix: str, kind: str) -> Iterator[str]:
        cursor, pattern = 0, re.sub(r"[][*?\\]", r"\\\g<0>", prefix) + "*"
        while self._is_supported:
            cursor, keys = self._server.run_command(
                "SCAN", cursor, "MATCH", pattern, "COUNT", 5000, "TYPE", kind
            )
            yield from (key.decode(errors="replace") for key in keys)
            if not int(cursor):
                return


_decode_unacked = msgspec.json.Decoder(tuple[msgspec.Raw, str | None, str | None]).decode


def _parse_cluster_nodes(reply: bytes) -> list[ClusterNode]:
    nodes = []
    for line in reply.decode().splitlines():
        # The fields are id, address, flags, master, ping, pong, epoch and link state, followed by slot ranges.
        node_id, address, flags, master_id, *rest = line.split()
        has_failed = not {"fail", "fail?", "noaddr"}.isdisjoint(flags.split(","))
        master = None if master_id == "-" else master_id
        nodes.append(ClusterNode(node_id, address.partition("@")[0], master, len(rest) > 4, has_failed))
    return nodes


def _queue_state_commands(keys: KeyNames, queue: str, now: float) -> Sequence[Sequence[Argument]]:
    lists = keys.priority_list_keys(queue)
    return (
        *(("LLEN", key) for key in lists),
        *(("LINDEX", key, -1) for key in lists),
        ("ZCARD", keys.delayed_set_key(queue)),
        ("ZCOUNT", keys.delayed_set_key(queue), "-inf", int(now * 1000)),
        ("ZRANGEBYSCORE", keys.leases_key(queue), "-inf", int(now * 1000)),
        ("ZRANGE", keys.leases_key(queue), 0, -1),
    )


def _parse_queue_state(
    queue: str, replies: Sequence[Any], held: dict[str, int], stock_held: int, now: float
) -> QueueState:
    """Build a queue's state from the replies to `_queue_state_commands`."""
    sizes, oldest = replies[: len(PRIORITIES)], replies[len(PRIORITIES) : -4]
    delayed, due, expired, readers = replies[-4:]
    sent = [at for raw in oldest if raw and (at := _message_sent_time(raw)) is not None]
    return QueueState(
        name=queue,
        ready=sum(sizes),
        delayed=delayed,
        unacked=sum(held.values()) + stock_held,
        abandoned=sum(held.get(reader.decode(), 0) for reader in expired),
        oldest_age_s=max(now - min(sent), 0.0) if sent else None,
        consumers=len(readers),
        due=due,
    )


def _parse_running_messages(reported: bytes | None) -> set[tuple[str, int]]:
    """Parse the queue and the number of each message that a consumer is running."""
    return set(msgspec.json.decode(reported, type=list[tuple[str, int]])) if reported else set()


def _encoded_search_patterns(text: str) -> list[bytes]:
    """Return the byte strings to search for: the text itself, and its base64 encoding at each of three offsets."""
    text_bytes = text.encode()
    # The first and last base64 characters also depend on the neighbouring bytes.
    base64_forms = (b64encode(b"\0" * shift + text_bytes).rstrip(b"=") for shift in range(3))
    return [text_bytes, *(encoded[(0, 2, 3)[shift] : -1] for shift, encoded in enumerate(base64_forms))]


def _field_value_pairs(flat: list[bytes]) -> Iterable[tuple[bytes, bytes]]:
    return zip(flat[::2], flat[1::2], strict=True)


def _message_sent_time(raw: bytes) -> float | None:
    """Return a message's send time in epoch seconds, or None if a stock sender did not record it."""
    try:
        payload = decode_envelope(raw)
    except MalformedEnvelope:
        return None
    sent = TaskMessage(headers=payload["headers"]).sent
    return sent_time_from_tag(payload["properties"].get("delivery_tag")) if sent is None else float(sent)


def read_state(plan: Plan) -> ServerState:
    """Return the state of the broker's server."""
    with closing(RedisAdmin(BrokerSettings.from_plan(plan))) as admin:
        return admin.read_server_state()


def read_cluster_nodes(plan: Plan) -> list[ClusterNode]:
    """Return the broker's nodes, or an empty list if it is not a cluster."""
    if not cluster_node_urls(plan.broker):
        return []
    with closing(RedisAdmin(BrokerSettings.from_plan(plan))) as admin:
        return admin.cluster_nodes()
