"""The `PendingStore` adapters for the spool and the outbox, which hold tasks that are not yet published."""

import time
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from itertools import chain
from typing import NamedTuple

from kombu.entity import Queue
from msgspec.structs import replace
lazy from celery import Celery
lazy from django.core.exceptions import ImproperlyConfigured
lazy from django.utils.connection import ConnectionDoesNotExist

from celeriac.errors import CeleriacError, SendingError
from celeriac.lazy_names import loaded_names
from celeriac.message import TaskMessage
from celeriac.message.codec import UnreadableRecord, decode_record
from celeriac.pending import PendingCount, PendingState, PendingTask, Revoke, StoredMessage, TaskFilter
from celeriac.plan import Plan
from celeriac.publish.amqp import open_spool
from celeriac.publish.draining import (
    BrokerOutage,
    CallSequence,
    StoredMessageSender,
    make_stored_message_sender,
    publish_and_delete_records,
)
from celeriac.publish.spool import SpoolRecord
from celeriac.runtime import System, runtime_of
from celeriac.transports.generic import broker_unreachable_error
lazy from celeriac.publish.outbox.databases import DJANGO
lazy from celeriac.publish.outbox.sequences import find_quarantined_predecessor
lazy from celeriac.publish.outbox.store import Outbox

__dir__ = loaded_names(globals())

#: The queue under which the tasks of a damaged record are counted.
UNKNOWN_QUEUE = "(unreadable)"
_PAGE_SIZE = 200
_LOCK_TIMEOUT_S = 30.0
_LOCK_POLL_S = 0.05


def _messages_in_record(record: SpoolRecord) -> list[TaskMessage]:
    """Decode a record. A damaged one has a message without an id for each of its tasks."""
    try:
        return decode_record(record.payload)
    except UnreadableRecord:
        return [TaskMessage(routing_key=UNKNOWN_QUEUE)] * record.tasks


def _queue_of(message: TaskMessage) -> str:
    # With a topic exchange, the routing key is not the name of the queue.
    queues: list[str] = [entity.name for entity in message.declare if isinstance(entity, Queue)]
    return queues[0] if len(queues) == 1 else message.queue


class _LockedRecordPage(NamedTuple):
    """Records that no other process can publish, and the function that deletes tasks from one of them."""

    records: Sequence[SpoolRecord]
    delete: Callable[[SpoolRecord, Collection[str]], None]


class _UnpublishedTaskStore(ABC):
    """A store of numbered records, each of which contains the messages of one send."""

    name: str
    states: tuple[PendingState, ...] = ("staged",)

    @abstractmethod
    def _read_record_page(self, after: int, task_id: str | None) -> list[tuple[SpoolRecord, str | None]]:
        """Return the records that follow the number `after`, each with its error if it is quarantined."""

    @abstractmethod
    def _lock_record_page(self, after: int) -> AbstractContextManager[_LockedRecordPage]:
        """Return a context manager that provides the `_LockedRecordPage` that follows the number `after`."""

    @abstractmethod
    def _is_used_by_plan(self, plan: Plan) -> bool: ...

    @abstractmethod
    def _publish_locked_records(
        self,
        records: Sequence[SpoolRecord],
        send: StoredMessageSender,
        full_queues: set[str],
        halted: set[CallSequence],
    ) -> None:
        """Publish and delete records of the page that is currently locked."""

    def count(self) -> Sequence[PendingCount]:
        return _count_records(self.iter_records())

    def find(self, task_id: str) -> PendingTask | None:
        return next(self.scan(TaskFilter(ids=frozenset([task_id]))), None)

    def scan(self, selection: TaskFilter, queue: str | None = None) -> Iterator[PendingTask]:
        only_id = next(iter(selection.ids)) if selection.ids and len(selection.ids) == 1 else None
        for record, error in self.iter_records(only_id):
            for message in _select_messages(record, selection, queue):
                yield PendingTask.from_message(
                    message, "staged", self.name, queue=_queue_of(message), sent_at=record.at, error=error
                )

    def messages(self) -> Iterator[StoredMessage]:
        for record, _ in self.iter_records():
            with suppress(UnreadableRecord):
                yield from decode_record(record.payload)

    def remove(self, selection: TaskFilter, queue: str | None, revoke: Revoke) -> Iterator[Sequence[str]]:
        # Look first, because locking delays the processes that publish from this store.
        if next(self.scan(selection, queue), None) is None:
            return
        after = 0
        while True:
            with self._lock_record_page(after) as page:
                if not page.records:
                    return
                after = page.records[-1].number
                removed = _revoke_and_delete_tasks_in_page(page, selection, queue, revoke)
            if removed:
                yield removed

    def export(self, target: Celery) -> Iterator[Mapping[str, int]]:
        plan = runtime_of(target).plan
        if self._is_used_by_plan(plan) or not self._read_record_page(0, None):
            return
        send = make_stored_message_sender(target)
        full_queues: set[str] = set()
        halted: set[CallSequence] = set()
        after = 0
        while True:
            with self._lock_record_page(after) as page:
                if not page.records:
                    return
                try:
                    self._publish_locked_records(page.records, send, full_queues, halted)
                except BrokerOutage as error:
                    raise broker_unreachable_error(plan.broker, str(error)) from error
            remaining = {record.number for record, _ in self._read_record_page(after, None)}
            published = [record for record in page.records if record.number not in remaining]
            after = page.records[-1].number
            yield Counter(_queue_of(each) for record in published for each in _messages_in_record(record))

    def iter_records(self, task_id: str | None = None) -> Iterator[tuple[SpoolRecord, str | None]]:
        """Yield the records in order, each with its error if it is quarantined."""
        after = 0
        while page := self._read_record_page(after, task_id):
            yield from page
            after = page[-1][0].number


def _count_records(records: Iterable[tuple[SpoolRecord, str | None]]) -> list[PendingCount]:
    counts: Counter[str] = Counter()
    # Workers publish staged tasks, so those that are not quarantined must wake a pool that has none.
    due: Counter[str] = Counter()
    oldest: dict[str, float] = {}
    for record, error in records:
        for queue in map(_queue_of, _messages_in_record(record)):
            counts[queue] += 1
            due[queue] += error is None
            oldest[queue] = min(oldest.get(queue, record.at), record.at)
    now = time.time()
    return [
        PendingCount(
            queue=queue,
            state="staged",
            count=count,
            oldest_age_s=max(now - oldest[queue], 0.0),
            due=due[queue],
        )
        for queue, count in counts.items()
    ]


def _select_messages(record: SpoolRecord, selection: TaskFilter, queue: str | None) -> list[TaskMessage]:
    return [
        message
        for message in _messages_in_record(record)
        if queue in (None, _queue_of(message))
        and selection.matches(message.headers.get("id"), message.headers.get("task"), record.at)
    ]


def _revoke_and_delete_tasks_in_page(
    page: _LockedRecordPage, selection: TaskFilter, queue: str | None, revoke: Revoke
) -> list[str]:
    removed: list[str] = []
    for record in page.records:
        messages = _select_messages(record, selection, queue)
        if messages and (revoked := revoke(messages)):
            page.delete(record, revoked)
            removed += revoked
    return removed


class SpoolPendingStore(_UnpublishedTaskStore):
    """The spool of this host. The spools of other hosts cannot be reached."""

    name = "spool"

    def __init__(self, plan: Plan) -> None:
        spool = open_spool(plan)
        assert spool is not None
        self._spool = spool

    def close(self) -> None:
        """Do nothing, because the file is opened for each operation."""

    def _read_record_page(self, after: int, task_id: str | None) -> list[tuple[SpoolRecord, str | None]]:
        return self._spool.read_records(after, _PAGE_SIZE, task_id)

    @contextmanager
    def _lock_record_page(self, after: int) -> Iterator[_LockedRecordPage]:
        deadline = time.monotonic() + _LOCK_TIMEOUT_S
        while time.monotonic() < deadline:
            with self._spool.try_acquire_drain_lock() as is_locked:
                if is_locked:
                    records = [record for record, _ in self._read_record_page(after, None)]
                    yield _LockedRecordPage(records, self._spool.remove_tasks)
                    return
            time.sleep(_LOCK_POLL_S)
        raise SendingError(
            "SEND-018",
            f"another process has been flushing the spool for more than {_LOCK_TIMEOUT_S:g}s.",
            at=str(self._spool.path),
            fix="repeat the command; `celeriac spool` shows how many tasks are left",
        )

    def _is_used_by_plan(self, plan: Plan) -> bool:
        spool = open_spool(plan)
        return spool is not None and spool.path == self._spool.path

    def _publish_locked_records(
        self,
        records: Sequence[SpoolRecord],
        send: StoredMessageSender,
        full_queues: set[str],
        halted: set[CallSequence],
    ) -> None:
        publish_and_delete_records(self._spool, send, records, full_queues, halted)


class OutboxPendingStore:
    """The plan's outbox tables. Only committed rows are visible."""

    name = "outbox"
    states: tuple[PendingState, ...] = ("staged",)

    def __init__(self, system: System) -> None:
        self._tables = [_OutboxTable(system, url) for url in system.plan.outbox_urls]

    def close(self) -> None:
        for table in self._tables:
            table.close()

    def count(self) -> Sequence[PendingCount]:
        return _count_records(chain.from_iterable(table.iter_records() for table in self._tables))

    def find(self, task_id: str) -> PendingTask | None:
        for table in self._tables:
            if (task := table.find(task_id)) is not None:
                return task
        return None

    def scan(self, selection: TaskFilter, queue: str | None = None) -> Iterator[PendingTask]:
        for table in self._tables:
            yield from table.scan(selection, queue)

    def messages(self) -> Iterator[StoredMessage]:
        for table in self._tables:
            yield from table.messages()

    def remove(self, selection: TaskFilter, queue: str | None, revoke: Revoke) -> Iterator[Sequence[str]]:
        for table in self._tables:
            yield from table.remove(selection, queue, revoke)

    def export(self, target: Celery) -> Iterator[Mapping[str, int]]:
        for table in self._tables:
            yield from table.export(target)


class _OutboxTable(_UnpublishedTaskStore):
    name = OutboxPendingStore.name

    def __init__(self, system: System, url: str) -> None:
        self._plan = system.plan
        self._url = url
        self._system = system
        self._opened: Outbox | None = None

    def close(self) -> None:
        if self._opened is not None:
            self._opened.close()
            self._opened = None

    def find(self, task_id: str) -> PendingTask | None:
        # Only projects with an outbox pay for importing SQLAlchemy.
        task = super().find(task_id)
        if task is None:
            return None
        with suppress(CeleriacError):  # The task is pending even if its app cannot be loaded.
            for record, _ in self._read_record_page(0, task_id):
                if earlier := find_quarantined_predecessor(self._outbox, self._system, record):
                    return replace(task, is_ordered=True, holders=(earlier,))
        return task

    @property
    def _outbox(self) -> Outbox:
        if self._opened is None:
            self._opened = open_outbox(self._system, self._url)
        return self._opened

    def _read_record_page(self, after: int, task_id: str | None) -> list[tuple[SpoolRecord, str | None]]:
        return self._outbox.read_task_rows(after, _PAGE_SIZE, task_id)

    @contextmanager
    def _lock_record_page(self, after: int) -> Iterator[_LockedRecordPage]:
        with self._outbox.read_and_lock_next_page(after, _PAGE_SIZE) as records:
            # A row contains a single task.
            yield _LockedRecordPage(records, lambda record, _: self._outbox.remove([record.number]))

    def _is_used_by_plan(self, plan: Plan) -> bool:
        return self._url in plan.outbox_urls and plan.folder == self._plan.folder

    def _publish_locked_records(
        self,
        records: Sequence[SpoolRecord],
        send: StoredMessageSender,
        full_queues: set[str],
        halted: set[CallSequence],
    ) -> None:
        publish_and_delete_records(self._outbox, send, records, full_queues, halted)


def open_outbox(system: System, url: str | None) -> Outbox:
    """Return one of the plan's outbox tables."""
    plan = system.plan
    # Only projects with an outbox pay for importing SQLAlchemy.
    if (url or "").startswith(DJANGO):
        _ = system.app  # Loading the app sets up Django.
        try:
            return Outbox(plan, url)
        except (ImproperlyConfigured, ConnectionDoesNotExist) as error:
            raise SendingError(
                "SEND-020",
                f"the outbox's Django database is not configured in this process: {error}",
                at="[sending.outbox].database",
                fix="set DJANGO_SETTINGS_MODULE, and use an alias from settings.DATABASES",
            ) from error
    return Outbox(plan, url)
