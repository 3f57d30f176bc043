"""Cancelling and editing individual ready or delayed messages."""

import json
from base64 import b64encode
from collections.abc import Collection, Iterator, Sequence
from typing import Any

lazy from kombu.message import Message

from celeriac.message import TaskMessage
from celeriac.message.codec import rewrite_envelope
from celeriac.message.wire import MessageFilter, add_revoked_header, is_revoked
from celeriac.transports.payload import MalformedEnvelope
from celeriac.transports.redis.client import Client
from celeriac.transports.redis.delivery import FetchedMessage, UnackedMessageRef, to_kombu_payload
from celeriac.transports.redis.envelope import delay_ms, sent_time_from_tag
from celeriac.transports.redis.keys import KeyNames
from celeriac.transports.redis.reading import PAGE_MESSAGES, MessagePager, read_many
from celeriac.transports.redis.scripts import REVOKE_HELD, RIPEN, WITHDRAW

#: The number of messages that are read or revoked in one call.
_PAGE_SIZE = 200


def _ids_worth_searching(choice: MessageFilter) -> list[bytes]:
    """Return the ids to look for in undecoded messages. For many ids, it is faster to decode every message."""
    ids = choice.ids or ()
    return [task_id.encode() for task_id in ids] if len(ids) < _PAGE_SIZE else []


class MessageEditingMixin:
    """A channel mixin that operates on messages which no worker has fetched."""

    connection: Any
    keys: KeyNames
    Message: Any
    _server: Client

    def make_delayed_messages_ready(self, queue: str, at_most: int) -> int:
        """Make up to `at_most` delayed messages ready before their ETA, and return how many there were.

        The connection must have the transport option `takes_early`.
        """
        keys = [*self.keys.priority_list_keys(queue), self.keys.delayed_set_key(queue)]
        return int(self._server.run_script(RIPEN, keys, (at_most,)))

    def queue_names(self) -> list[str]:
        """Return the queues that Celeriac has declared. Redis has no list of those that stock Celery uses."""
        return sorted(name.decode() for name in self._server.run_command("SMEMBERS", self.keys.queues))

    def hide_and_revoke_matching(
        self, queues: Sequence[str], choice: MessageFilter, until: float | None
    ) -> Iterator[list[Message]]:
        """Find matching queued messages, mark them as revoked, hide them until `until`, and yield them in batches.

        A worker revokes the tasks that have not been deleted with `delete_hidden_messages` by then. If `until` is None,
        nothing is changed.
        """
        pager = self._create_pager(choice)
        for queue in queues:
            for page in self._scan_matching_delayed_messages(pager, queue, choice):
                yield self._mark_revoked_and_hide(queue, page, until)
            lists = self.keys.priority_list_keys(queue)
            for priority, length in enumerate(
                read_many(self._server, self.keys, [("LLEN", key) for key in lists])
            ):
                if length:
                    yield from self._revoke_ready_pages(pager, queue, priority, choice, until)

    def mark_reserved_tasks_revoked(self, queues: Sequence[str], ids: Collection[str]) -> None:
        """Mark leased tasks as revoked, so that they do not run again if their worker dies."""
        id_filter = MessageFilter(ids=frozenset(ids))
        for queue in queues:
            for reader in self._server.run_command("ZRANGE", self.keys.leases_key(queue), 0, -1):
                held = self.keys.held_messages_key(queue, reader.decode())
                numbers = dict(self._create_pager(id_filter).entries("HSCAN", held))
                for entry, _ in self._decode_messages_matching_filter(queue, list(numbers), id_filter):
                    marked = entry[:1] + add_revoked_header(entry[1:])
                    self._server.run_script(REVOKE_HELD, [held], (numbers[entry], entry, marked))

    def delete_hidden_messages(self, messages: Sequence[Message]) -> None:
        """Delete messages that `hide_and_revoke_matching` returned, after writing their buffered results."""
        self.connection.before_acks.flush()
        self._server.run_pipeline([("ZREM", *message.celeriac_kept) for message in messages])

    def find_delayed_task_message(self, queues: Sequence[str], task_id: str) -> Message | None:
        """Return the delayed message of a task, or None if these queues have none."""
        return next(self.delayed_messages(queues, MessageFilter(ids=frozenset([task_id]))), None)

    def delayed_messages(self, queues: Sequence[str], choice: MessageFilter) -> Iterator[Message]:
        """Yield the matching delayed messages, in the form that `replace_delayed_message` takes."""
        for queue in queues:
            for page in self._scan_matching_delayed_messages(self._create_pager(choice), queue, choice):
                for member, message in page:
                    message.celeriac_kept = (self.keys.delayed_set_key(queue), member)
                    yield message

    def replace_delayed_message(self, message: Message, new: TaskMessage) -> bool:
        """Replace a message that `find_delayed_task_message` returned. Return False if it is no longer delayed."""
        delayed, member = message.celeriac_kept
        raw = rewrite_envelope(member[1:], new)
        if new.body is not None:
            payload = json.loads(raw)
            payload["body"] = b64encode(new.body).decode()
            payload["properties"]["body_encoding"] = "base64"
            raw = json.dumps(payload).encode()
        arguments = [self._delay_ms_until(new.due_at), 0, 0, member, member[:1] + raw]
        return bool(self._server.run_script(WITHDRAW, [delayed], arguments))

    def _delay_ms_until(self, due_at: float) -> int:
        return delay_ms(due_at - self.connection.clock.wall())

    def _create_pager(self, choice: MessageFilter) -> MessagePager:
        ids = _ids_worth_searching(choice)
        return MessagePager(self._server, ids, PAGE_MESSAGES if ids else _PAGE_SIZE)

    def _revoke_ready_pages(
        self, pager: MessagePager, queue: str, priority: int, choice: MessageFilter, until: float | None
    ) -> Iterator[list[Message]]:
        key, start = self.keys.ready_list_key(queue, priority), 0
        while True:
            page = pager.read("LRANGE", key, start)
            members = [b"%d" % priority + raw for raw, _ in page.entries]
            found = self._decode_messages_matching_filter(queue, members, choice)
            # Concurrent sends move the page towards the end of the list.
            end = (page.cursor or start + PAGE_MESSAGES) + _PAGE_SIZE
            taken = self._mark_revoked_and_hide(queue, found, until, key, (start, end))
            yield taken
            if not page.cursor and len(taken) == len(found):
                return
            if page.cursor:
                start = page.cursor - (len(taken) if until is not None else 0)

    def _scan_matching_delayed_messages(
        self, pager: MessagePager, queue: str, choice: MessageFilter
    ) -> Iterator[list[tuple[bytes, Any]]]:
        for page in pager.pages("ZSCAN", self.keys.delayed_set_key(queue)):
            yield self._decode_messages_matching_filter(queue, list(dict(page.entries)), choice)

    def _decode_messages_matching_filter(
        self, queue: str, entry: Sequence[bytes], choice: MessageFilter
    ) -> list[tuple[bytes, Any]]:
        found = []
        ids = _ids_worth_searching(choice)
        for member in entry:
            if ids and not any(task_id in member for task_id in ids):
                continue
            try:
                payload = to_kombu_payload(
                    FetchedMessage(UnackedMessageRef(queue, 0, ""), int(member[:1]), None, member[1:])
                )
            except MalformedEnvelope:
                # A worker will dead-letter it.
                continue
            headers, properties = payload["headers"], payload["properties"]
            sent = TaskMessage(headers=headers).sent or sent_time_from_tag(properties.get("delivery_tag"))
            if not is_revoked(headers) and choice.matches(headers.get("id"), headers.get("task"), sent):
                properties["delivery_info"] = {"exchange": "", "routing_key": queue}
                found.append((member, self.Message(payload, channel=self)))
        return found

    def _mark_revoked_and_hide(
        self,
        queue: str,
        found: list[tuple[bytes, Any]],
        until: float | None,
        key: str | None = None,
        part: tuple[int, int] = (0, 0),
    ) -> list[Message]:
        if until is None or not found:
            return [message for _, message in found]
        delayed = self.keys.delayed_set_key(queue)
        arguments: list[int | bytes] = [self._delay_ms_until(until), *part]
        for member, message in found:
            marked = member[:1] + add_revoked_header(member[1:])
            message.celeriac_kept = (delayed, marked)
            arguments += [member if key is None else member[1:], marked]
        keys = [delayed] if key is None else [delayed, key]
        return [found[place - 1][1] for place in self._server.run_script(WITHDRAW, keys, arguments)]
