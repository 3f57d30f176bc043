"""Base classes for the SQLite and PostgreSQL brokers, which store each message as a row of a table."""

from abc import abstractmethod
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import batched
from typing import Any, Literal, override

from kombu.transport import virtual
from kombu.transport.base import to_rabbitmq_queue_arguments

from celeriac.errors import BrokerUnavailable
from celeriac.internals.transports import Message
from celeriac.message import TaskMessage, wire
from celeriac.pending.search_limits import PAGE_BYTES, SearchMeter
from celeriac.transports.admin import (
    ConsumerState,
    MessageLocation,
    MessageMatch,
    collect_matches,
    to_message_match,
)
from celeriac.transports.message_rows import StoredMessageRow, row_to_kombu_payload
from celeriac.transports.payload import Body, KombuPayload, MalformedEnvelope, decode_envelope
from celeriac.transports.purging import ObservedPurgeMixin
from celeriac.transports.sending import BatchSender, OutgoingMessage, PublishBatch
from celeriac.transports.transport import LeasingTransport

#: The number of rows in one search, and the number of messages that are read or revoked at once. One search
#: covers the 10,000 tasks that the summary of a queue reads.
_ROWS_PER_SEARCH, _ROWS_PER_PAGE = 12_000, 200
#: The size of the first page, before the size of the messages is known.
_FIRST_PAGE_ROWS = 10
#: The task ids that one statement compares, and the most messages whose content it searches.
IDS_PER_STATEMENT, MESSAGES_PER_STATEMENT = 20_000, 2000
#: A message that is further back in its queue has no known position.
MAX_POSITION = 100_000
_MAX_ROW_ID = 2**63 - 1

#: Which of the messages that no consumer holds a search includes.
type Waiting = Literal["delayed", "ready", "all"]
_IS_WAITING = {"delayed": "due IS NOT NULL", "ready": "due IS NULL", "all": "true"}
#: The columns of the rows that `search_sql` filters.
SEARCHED_COLUMNS = "id, task_id, task, sent, queue, owner, due"


class RowMessage(Message):
    """A queued message that was read without fetching it."""

    celeriac_stored: StoredMessageRow


class SqlTransport(LeasingTransport, virtual.Transport):
    """A kombu transport whose URL is parsed by the driver."""

    can_parse_url = True
    implements = virtual.Transport.implements.extend(
        asynchronous=True,
        batch_publish=True,
        exchange_type=frozenset(["direct", "topic", "fanout"]),
    )
    connection_errors = (*virtual.Transport.connection_errors, BrokerUnavailable)


class SqlChannel(ObservedPurgeMixin, virtual.Channel):
    """A kombu channel that publishes through a `BatchSender`, and searches its queues page by page."""

    supports_fanout = True
    supports_batch_publish = True
    # Bodies are stored unchanged, as text or bytes.
    body_encoding = None

    _sender: BatchSender

    # Declaring.

    @override
    def prepare_queue_arguments(self, arguments: Mapping[str, Any], **options: Any) -> Any:
        """Add a `Queue`'s `expires`, `message_ttl` and `max_length` to the arguments of its declaration."""
        return to_rabbitmq_queue_arguments(arguments, **options)

    @staticmethod
    def _queue_expiry_columns(declaration: Mapping[str, Any]) -> dict[str, float | None]:
        """Return when a queue and its messages are deleted, from the keyword arguments of `queue_declare`."""
        arguments = declaration.get("arguments") or {}
        return {
            "message_ttl_s": _ms_to_seconds(arguments.get("x-message-ttl")),
            "unused_ttl_s": _ms_to_seconds(arguments.get("x-expires")),
            "auto_delete": bool(declaration.get("auto_delete")),
        }

    # Publishing.

    @override
    def basic_publish(self, message: KombuPayload, exchange: str, routing_key: str, **kwargs: object) -> None:
        self._sender.send((self.build_outgoing_message(message, exchange, routing_key),))

    def build_outgoing_message(
        self, message: KombuPayload, exchange: str, routing_key: str
    ) -> OutgoingMessage:
        declared = self.state.exchanges.get(exchange)
        return OutgoingMessage(
            message, exchange or "", routing_key or "", declared["type"] if declared else None
        )

    def create_publish_batch(self, max_size: int) -> PublishBatch:
        return PublishBatch(self, self._sender, max_size)

    # Listing and cancelling.

    @abstractmethod
    def _search_waiting_tasks(
        self,
        queues: Sequence[str],
        choice: wire.MessageFilter,
        waiting: Waiting,
        after_id: int | None,
        limit: int,
    ) -> Sequence[Sequence[Any]]:
        """Read up to `limit` rows, and return those that may match `choice`, using `search_sql`.

        If `after_id` is None, the rows are the first ones in the indexes of these queues. Otherwise they are the next
        ones in the table, whatever their queue.
        """

    def _iter_matching_ids(
        self, queues: Sequence[str], choice: wire.MessageFilter, waiting: Waiting, meter: SearchMeter
    ) -> Iterator[list[int]]:
        """Yield the row ids of the matching messages in batches.

        Short queues take one statement, however long other queues are. Beyond that, the search follows the row ids,
        because a message moves within the indexes when it becomes due or is requeued.
        """
        after_id: int | None = None
        first_rows: set[Sequence[Any]] = set()
        count = _ROWS_PER_SEARCH
        # Sending very many ids with every page would cost their number times the length of the queues.
        narrowing = choice._replace(ids=None) if len(choice.ids or ()) > _ROWS_PER_SEARCH else choice
        while count == _ROWS_PER_SEARCH:
            meter.check()
            (_, last_id, _, _, count), *rows = self._search_waiting_tasks(
                queues, narrowing, waiting, after_id, _ROWS_PER_SEARCH
            )
            ids = [row[1] for row in rows if row not in first_rows and choice.matches(*row[2:])]
            meter.add_page(int(count) - len(ids))
            yield ids
            if after_id is None:
                after_id, first_rows = 0, set(rows)
            else:
                after_id = last_id

    @abstractmethod
    def _mark_revoked_and_hide(self, ids: Sequence[int], until: float | None) -> list[RowMessage]:
        """Mark the messages with these row ids as revoked, hide them from consumers until `until`, and return them.

        Messages that a consumer has fetched since the search are skipped. If `until` is None, nothing is changed.
        """

    def hide_and_revoke_matching(
        self, queues: Sequence[str], choice: wire.MessageFilter, until: float | None
    ) -> Iterator[list[RowMessage]]:
        """Find matching queued messages, mark them as revoked, hide them until `until`, and yield them in batches.

        A worker revokes the tasks that have not been deleted with `delete_hidden_messages` by then. If `until` is None,
        nothing is changed.
        """
        # A listing begins with the delayed messages, as on Redis, so that a caller can stop after them.
        passes: tuple[Waiting, ...] = ("delayed", "ready") if until is None else ("all",)
        meter, page_rows = SearchMeter(), _FIRST_PAGE_ROWS
        for waiting in passes:
            for found in self._iter_matching_ids(queues, choice, waiting, meter):
                ids = found
                while ids:
                    meter.check()
                    page, ids = self._mark_revoked_and_hide(ids[:page_rows], until), ids[page_rows:]
                    sizes = [len(message.celeriac_stored.body or "") + 1 for message in page]
                    meter.add_page(len(page), sum(sizes))
                    page_rows = min(PAGE_BYTES // max(sizes, default=1) + 1, 4 * page_rows, _ROWS_PER_PAGE)
                    yield page

    def find_delayed_task_message(self, queues: Sequence[str], task_id: str) -> RowMessage | None:
        """Return the delayed message of a task, or None if these queues have none."""
        found = self.delayed_messages(queues, wire.MessageFilter(ids=frozenset([task_id])))
        # SQLite reuses the id of a deleted row.
        return next((message for message in found if message.headers.get("id") == task_id), None)

    def delayed_messages(self, queues: Sequence[str], choice: wire.MessageFilter) -> Iterator[RowMessage]:
        """Yield the matching delayed messages, in the form that `replace_delayed_message` takes."""
        for ids in self._iter_matching_ids(queues, choice, "delayed", SearchMeter()):
            for chunk in batched(ids, _FIRST_PAGE_ROWS):
                yield from self._mark_revoked_and_hide(chunk, None)

    def _to_unrevoked_messages(self, rows: Iterable[StoredMessageRow]) -> list[RowMessage]:
        """Convert rows into kombu messages. Skip malformed and revoked ones."""
        messages = []
        for stored in rows:
            try:
                payload = row_to_kombu_payload(stored, str(stored.id))
            except MalformedEnvelope:
                # A worker will dead-letter it.
                continue
            if not wire.is_revoked(payload["headers"]):
                message = RowMessage(payload, channel=self)
                message.celeriac_stored = stored
                messages.append(message)
        return messages


class SqlAdmin:
    """The parts of a `BrokerAdmin` that do not depend on the database."""

    is_searchable = True

    def workers_without_lease(self) -> list[str]:
        """Return no names, because every consumer of this broker holds a lease."""
        return []

    def find(self, task_id: str, queue: str | None = None) -> MessageLocation | None:
        """Locate a task's newest message. In a long table, a message that a worker holds may be preferred."""
        if queue is not None and not self._has_messages(queue):
            return None
        candidates = (
            self._locate(row_id, task_id) for row_id in self._find_rows(task_id, queue) if row_id is not None
        )
        return next(filter(None, candidates), None)

    def _find_rows(self, task_id: str, queue: str | None) -> Iterator[int | None]:
        meter, before_id, count = SearchMeter(), _MAX_ROW_ID, IDS_PER_STATEMENT
        while count == IDS_PER_STATEMENT:
            meter.check()
            found, count, lowest_id = self._compare_ids(task_id, queue, f"id < {before_id} ORDER BY id DESC")
            meter.add_page(count)
            yield found
            if before_id == _MAX_ROW_ID:
                if count < IDS_PER_STATEMENT and found is None:
                    return
                yield self._compare_ids(task_id, queue, "owner IS NOT NULL ORDER BY owner")[0]
            before_id = lowest_id
        # A retry may have replaced the message with a newer one during the search.
        yield self._compare_ids(task_id, queue, "true ORDER BY id DESC")[0]

    def iter_messages(self, text: str = "") -> Iterator[MessageMatch]:
        """Yield the tasks whose messages contain `text`, oldest first."""
        meter, after_id = SearchMeter(), 0
        while True:
            count, size_bytes, last_id = self._measure_page(after_id)
            if not count:
                return
            meter.check()
            meter.add_page(count, size_bytes)
            for envelope, body in self._search_page(text, after_id, last_id):
                with suppress(MalformedEnvelope):
                    raw = envelope if isinstance(envelope, bytes) else str(envelope).encode()
                    if match := to_message_match(decode_envelope(raw)["headers"], body, raw):
                        yield match
            after_id = last_id

    def search_messages(self, text: str, at_most: int = 100) -> list[MessageMatch]:
        """Return the first tasks that `iter_messages` yields."""
        return collect_matches(self.iter_messages(text), at_most)

    @abstractmethod
    def _has_messages(self, queue: str) -> bool:
        """Return whether a queue has any message."""

    @abstractmethod
    def _compare_ids(self, task_id: str, queue: str | None, selection: str) -> Sequence[Any]:
        """Search `IDS_PER_STATEMENT` rows. Return the id of the task's newest one, their number and their lowest id."""

    @abstractmethod
    def _locate(self, row_id: int, task_id: str) -> MessageLocation | None:
        """Describe a message, or return None if it has been deleted."""

    @abstractmethod
    def _measure_page(self, after_id: int) -> Sequence[int]:
        """Return the number, the bytes and the last id of the next messages that fit into one page."""

    @abstractmethod
    def _search_page(self, text: str, after_id: int, last_id: int) -> Sequence[tuple[bytes | str, Body]]:
        """Return the envelope and the body of each task in a page whose message contains `text`."""

    @staticmethod
    def _to_location(
        row: Sequence[Any], *, is_running: bool, ahead: int | None, consumer: ConsumerState | None
    ) -> MessageLocation:
        """Describe a message whose row starts with its queue, task, owner, due, sent, deliveries and envelope."""
        queue, task, owner, due, sent, deliveries, envelope = row[:7]
        message = TaskMessage()
        with suppress(MalformedEnvelope):
            payload = decode_envelope(envelope)
            message = TaskMessage.without_body(payload["headers"], payload["properties"], queue)
        state: Literal["ready", "delayed", "fetched", "running"] = "ready" if due is None else "delayed"
        if owner is not None:
            state = "running" if is_running else "fetched"
        return MessageLocation(
            queue=queue,
            task=task,
            state=state,
            ahead=None if ahead == MAX_POSITION else ahead,
            due_at=due,
            sent_at=sent,
            consumer=consumer,
            deliveries=deliveries,
            message=message,
        )


def search_sql(page: str, waiting: Waiting, condition: str) -> str:
    """Return a query for the waiting tasks that meet a condition, among the rows of the query `page`.

    The first row of its result has the page's last id and its length, even if nothing matches.
    """
    return (
        f"WITH page AS MATERIALIZED ({page}) SELECT 0, max(id), NULL, NULL, count(*) FROM page"  # noqa: S608 - constants
        " UNION ALL SELECT 1, id, task_id, task, sent FROM page"
        f" WHERE owner IS NULL AND {_IS_WAITING[waiting]} AND {condition} ORDER BY 1, 2"
    )


def _ms_to_seconds(milliseconds: object) -> float | None:
    return milliseconds / 1000 if isinstance(milliseconds, int | float) else None
