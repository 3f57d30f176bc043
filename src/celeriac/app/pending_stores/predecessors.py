"""Finds out whether a task that is named in `after=` can still finish.

A task has no recorded outcome if another program has deleted its message, if the outcome has expired, or if it ended
before the plan's first `after=`. Its dependents or its parent would wait for ever, so workers search the stores of
pending tasks for it.
"""

import time
from collections import deque
from collections.abc import Iterator
from contextlib import suppress
from itertools import chain
from typing import Any, NamedTuple

lazy from celery import Celery

from celeriac.app.pending_stores.registry import PendingTasks
from celeriac.errors import CeleriacError
from celeriac.flow import get_flow_control
from celeriac.flow.blocked.tasks import BlockedTasks
from celeriac.flow.context import FlowContext
from celeriac.flow.merging.batches import find_batch_id_of_call
from celeriac.flow.messages import decode_stored_message
from celeriac.flow.waits.dependencies import OUTCOME_TTL, TaskDependencyTracker
from celeriac.message import TaskMessage, wire
from celeriac.pending import UnsupportedOperation

#: A task that is on its way between two stores can be missed by one search, but not by two that are this far apart.
_SEARCH_EVERY_S = 30.0
#: A search reads every pending message, so it is skipped if there are more.
_MAX_MESSAGES = 10_000
#: Part of every serialized signature that has an id: a later step of a chain, a chord's body or a callback.
_SIGNATURE_MARK = b"task_id"


class _PendingTaskSearchResult(NamedTuple):
    """The pending tasks that one search of all stores found.

    Attributes:
        ids: The ids of the pending tasks.
        canvases: The bodies of those that carry further tasks.
        is_complete: Whether no other task can be pending.
    """

    at: float
    ids: frozenset[str] = frozenset()
    canvases: bytes = b""
    is_complete: bool = False


def record_move(context: FlowContext, *, is_complete: bool) -> None:
    """Record whether some of a deployment's tasks may be at another broker, where its workers cannot find them."""
    key = context.names.document_key("moving")
    TaskDependencyTracker(context).overwrite_documents([key], b"" if is_complete else b"incomplete")


class LostDependencyDetector:
    """Detects awaited tasks that are in none of an app's stores. Use it from one thread at a time."""

    def __init__(self, app: Celery) -> None:
        self._app: Any = app
        self._context = get_flow_control(app).context
        self._searches: deque[_PendingTaskSearchResult] = deque(maxlen=2)

    def is_task_lost(self, task_id: str, awaited_since: float, was_sent: bool) -> bool:
        """Return whether a task is lost: two complete searches since `awaited_since` have not found it.

        Where no search is complete, a task is gone if it cannot be found `OUTCOME_TTL` after that time. The same
        applies without `was_sent`, because the application may not have sent the task yet.
        """
        is_overdue = time.time() - awaited_since > OUTCOME_TTL.total_seconds()
        if not (was_sent or is_overdue):
            return False
        if not self._searches or time.time() - self._searches[-1].at >= _SEARCH_EVERY_S:
            self._searches.append(self._collect_pending_task_ids())
        if self._is_moving():
            return False
        ids = {task_id, find_batch_id_of_call(self._context.store, task_id)}
        if any(
            ids & item.ids or task_id.encode(errors="replace") in item.canvases for item in self._searches
        ):
            return False
        if is_overdue:
            return not self.is_task_pending(task_id)
        misses = sum(item.is_complete and item.at >= awaited_since for item in self._searches)
        return misses == self._searches.maxlen

    def is_task_pending(self, task_id: str) -> bool:
        """Return whether a task is in a store that can be searched, or may be in one that is unavailable."""
        with PendingTasks.of(self._app) as pending:
            lookup = pending.find(task_id)
        return lookup.task is not None or not all(gap.is_unsupported for gap in lookup.gaps)

    def is_task_in_transit(self, task_id: str) -> bool | None:
        """Return whether a task is pending outside the coordination store, or None if that cannot be searched.

        Raises:
            CeleriacError: If a store is unavailable.
        """
        with PendingTasks.of(self._app) as pending:
            stores = [store for store in pending.stores if not isinstance(store, BlockedTasks)]
            try:
                return self._is_moving() or any(store.find(task_id) for store in stores)
            except UnsupportedOperation:
                return None

    def _is_moving(self) -> bool:
        found = self._context.store.load_document(self._context.names.document_key("moving"))
        return found is not None and bool(found.value)

    def _collect_pending_task_ids(self) -> _PendingTaskSearchResult:
        at = time.time()
        with PendingTasks.of(self._app) as pending, suppress(CeleriacError):
            admin = pending.broker.admin
            if not admin.is_searchable:
                return _PendingTaskSearchResult(at)
            counts = pending.count()
            if counts.known_task_count() > _MAX_MESSAGES:
                return _PendingTaskSearchResult(at)
            blocked = list(self._iter_messages_blocked_by_flow_control())
            queued = admin.search_messages("", 2 * _MAX_MESSAGES)
            bodies = [*(_as_bytes(item.body) for item in blocked), *(item.body for item in queued)]
            is_complete = not (
                counts.gaps
                or self._is_moving()
                or counts.known_task_count(state="staged")
                or len(queued) == 2 * _MAX_MESSAGES
                or self._any_task_acks_early()
                or admin.workers_without_lease()
                or any(admin.search_messages(f'"{name}"', 1) for name in wire.OPAQUE)
                or any(item.headers.get(name) for item in blocked for name in wire.OPAQUE)
            )
            return _PendingTaskSearchResult(
                at,
                frozenset([*(item.headers["id"] for item in blocked), *(item.task_id for item in queued)]),
                b"\0".join(body for body in bodies if _SIGNATURE_MARK in body),
                is_complete,
            )
        return _PendingTaskSearchResult(at)

    def _iter_messages_blocked_by_flow_control(self) -> Iterator[TaskMessage]:
        permits, prefix = self._context.permits, self._context.names.prefix
        for stored in chain(permits.iter_parked_messages(prefix), permits.released_unconfirmed_tasks(prefix)):
            with suppress(ValueError):
                yield decode_stored_message(stored.message)

    def _any_task_acks_early(self) -> bool:
        """Return whether any task is acknowledged before it runs, and so cannot be found while running."""
        tasks = [task for name, task in dict(self._app.tasks).items() if not name.startswith("celery.")]
        return not self._app.conf.task_acks_late or not all(task.acks_late for task in tasks)


def _as_bytes(body: bytes | str) -> bytes:
    return body.encode(errors="replace") if isinstance(body, str) else body
