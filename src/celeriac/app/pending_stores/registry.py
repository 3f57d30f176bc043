"""`PendingTasks`, which runs one operation against every store of a plan."""

from collections import Counter
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import Self

lazy from celery import Celery

from celeriac.app.pending_stores.blocked import BlockedTaskStore
from celeriac.app.pending_stores.broker import BrokerPendingStore
from celeriac.app.pending_stores.fallback import InactiveBrokerStore
from celeriac.app.pending_stores.revoking import make_revoke_callback
from celeriac.app.pending_stores.staged import OutboxPendingStore, SpoolPendingStore
from celeriac.errors import CeleriacError
from celeriac.pending import (
    PendingCount,
    PendingCounts,
    PendingState,
    PendingStore,
    PendingTask,
    StoredMessage,
    TaskExportResult,
    TaskFilter,
    TaskLookupResult,
    TaskRemovalResult,
    TaskScanResult,
    UnavailableStore,
)
from celeriac.publish.amqp import open_spool
from celeriac.runtime import System, runtime_of
from celeriac.worker.revoking import give_up_starts
from celeriac.worker.waking import UnusedStarts

#: Tasks move between stores during a removal, for example when revoking one task unblocks the next.
_MAX_REMOVAL_PASSES = 3


def _noop_progress_callback(count: int) -> None:
    return None


class PendingTasks:
    """All unfinished tasks of a plan, wherever they are stored.

    No method raises because a store is unavailable or lacks an operation. Each result lists such stores in
    `gaps`, and the caller must report them. Use an instance from one thread at a time, and close it afterwards.

    Args:
        system: The plan and its app.

    Attributes:
        stores: The stores in the order in which a task passes through them. Hand-offs copy first and delete
            second, so a search in this order finds a task that is being handed over.
        broker: The store of the broker that is in use. It is the last of `stores`.
    """

    def __init__(self, system: System) -> None:
        plan = system.plan
        self._system = system
        self.broker = BrokerPendingStore(system)
        stores: list[PendingStore] = []
        if plan.outbox_url is not None:
            stores.append(OutboxPendingStore(system))
        if open_spool(plan) is not None:
            stores.append(SpoolPendingStore(plan))
        if plan.broker in plan.brokers:
            stores += [InactiveBrokerStore(system, url) for url in plan.brokers if url != plan.broker]
        self._blocked = BlockedTaskStore(system)
        self.stores: tuple[PendingStore, ...] = (*stores, self._blocked, self.broker)

    @classmethod
    def of(cls, app: Celery) -> Self:
        """Return the registry of an app that was created or adopted by Celeriac."""
        # Reading a setting makes the app select its broker, which can replace the plan in its runtime.
        app.conf.get("broker_url")
        return cls(System.loaded(runtime_of(app).plan, app))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Close the connections of all stores."""
        with ExitStack() as stack:
            for store in self.stores:
                stack.callback(store.close)

    def count(
        self, states: Collection[PendingState] | None = None, *, with_broker: bool = True
    ) -> PendingCounts:
        """Count the tasks by store, queue and state.

        Args:
            states: Skip the stores that hold none of these.
            with_broker: False skips the broker.
        """
        counts: dict[str, Sequence[PendingCount]] = {}
        gaps: dict[str, UnavailableStore] = {}
        for store in self._stores_holding_task_states(states):
            if with_broker or store is not self.broker:
                with _record_store_as_unavailable_on_error(store, gaps):
                    counts[store.name] = store.count()
        # An unavailable broker is reported by its own states, and does not hide the other blocked tasks.
        relevant = (gap for gap in gaps.values() if states is None or set(states) & set(gap.states))
        return PendingCounts(counts, tuple(relevant))

    def find(self, task_id: str) -> TaskLookupResult:
        """Search all stores for a task."""
        searched: dict[str, None] = {}
        gaps: dict[str, UnavailableStore] = {}
        # A worker can hand a task back from the broker to a store that has already been searched.
        for store in (*self.stores, *(item for item in self.stores if "blocked" in item.states)):
            if store.name not in gaps:
                with _record_store_as_unavailable_on_error(store, gaps):
                    task = store.find(task_id)
                    searched[store.name] = None
                    if task is not None:
                        (task,) = self._with_newest_calls([task], gaps)
                        return TaskLookupResult(task, tuple(searched), tuple(gaps.values()))
        return TaskLookupResult(None, tuple(searched), tuple(gaps.values()))

    def scan(
        self,
        selection: TaskFilter,
        queue: str | None = None,
        *,
        limit: int | None = None,
        states: Collection[PendingState] | None = None,
    ) -> TaskScanResult:
        """List the unreserved tasks that match a filter, without duplicate ids.

        Args:
            selection: The filter by id, name and age.
            queue: Only list the tasks of this queue.
            limit: The maximum number of tasks.
            states: Only list tasks in these states.
        """
        tasks: dict[str, PendingTask] = {}
        gaps: dict[str, UnavailableStore] = {}
        for store in self._stores_holding_task_states(states):
            with _record_store_as_unavailable_on_error(store, gaps):
                # The broker can hold very many ready tasks, so let it skip the states that are not wanted.
                found = (
                    self.broker.scan(selection, queue, states)
                    if store is self.broker
                    else store.scan(selection, queue)
                )
                for task in found:
                    if task.id in tasks or (states is not None and task.state not in states):
                        continue
                    if len(tasks) == limit:
                        listed = self._with_newest_calls(list(tasks.values()), gaps)
                        return TaskScanResult(listed, tuple(gaps.values()), is_truncated=True)
                    tasks[task.id] = task
        return TaskScanResult(self._with_newest_calls(list(tasks.values()), gaps), tuple(gaps.values()))

    def remove(
        self,
        selection: TaskFilter,
        queue: str | None = None,
        on_progress: Callable[[int], object] = _noop_progress_callback,
    ) -> TaskRemovalResult:
        """Revoke and delete the tasks that `scan` would list.

        Args:
            selection: The filter by id, name and age.
            queue: Only remove the tasks of this queue.
            on_progress: Called with the size of each batch of removed tasks.
        """
        app = self._system.app
        starts = UnusedStarts(app)
        names: set[str] = set()
        record_as_revoked = make_revoke_callback(app, starts)

        def revoke(messages: Sequence[StoredMessage]) -> Collection[str]:
            revoked = record_as_revoked(messages)
            names.update(message.name for message in messages if message.id in revoked)
            return revoked

        removed: dict[str, None] = {}
        gaps: dict[str, UnavailableStore] = {}
        for _ in range(_MAX_REMOVAL_PASSES):
            count_before = len(removed)
            for store in self.stores:
                if store.name in gaps and not gaps[store.name].is_unsupported:
                    continue
                with _record_store_as_unavailable_on_error(store, gaps):
                    for ids in store.remove(selection, queue, revoke):
                        new_ids = dict.fromkeys(task_id for task_id in ids if task_id not in removed)
                        removed |= new_ids
                        on_progress(len(new_ids))
            if len(removed) == count_before:
                break
        give_up_starts(app, starts)
        return TaskRemovalResult(tuple(removed), tuple(gaps.values()), tuple(sorted(names)))

    def export(
        self, target: Celery, on_progress: Callable[[int], object] = _noop_progress_callback
    ) -> TaskExportResult:
        """Move all unreserved tasks and unrecorded dead letters to the broker of the app `target`.

        Args:
            target: The app that takes the tasks over.
            on_progress: Called with the size of each batch of exported tasks.
        """
        queues: Counter[str] = Counter()
        gaps: dict[str, UnavailableStore] = {}
        for store in self.stores:
            with _record_store_as_unavailable_on_error(store, gaps):
                for batch in store.export(target):
                    queues.update(batch)
                    on_progress(sum(batch.values()))
        return TaskExportResult(dict(+queues), tuple(gaps.values()))

    def _with_newest_calls(
        self, tasks: Sequence[PendingTask], gaps: dict[str, UnavailableStore]
    ) -> tuple[PendingTask, ...]:
        if self._blocked.name not in gaps:
            with _record_store_as_unavailable_on_error(self._blocked, gaps):
                tasks = self._blocked.with_newest_calls(tasks)
        return tuple(tasks)

    def _stores_holding_task_states(self, states: Collection[PendingState] | None) -> list[PendingStore]:
        if states is None:
            return list(self.stores)
        needs_broker = "blocked" in states and self.broker.can_identify_deferred_tasks
        return [
            item
            for item in self.stores
            if set(states) & set(item.states) or (item is self.broker and needs_broker)
        ]


@contextmanager
def _record_store_as_unavailable_on_error(
    store: PendingStore, gaps: dict[str, UnavailableStore]
) -> Iterator[None]:
    try:
        yield
    except CeleriacError as error:
        gaps[store.name] = UnavailableStore(store.name, tuple(store.states), error)
