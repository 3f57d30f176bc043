"""The `PendingStore` adapter for a broker that the plan lists but that is not in use."""

import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack

from msgspec.structs import replace
lazy from celery import Celery

from celeriac.app.pending_stores.blocked import BlockedTaskStore
from celeriac.app.pending_stores.broker import BrokerPendingStore
from celeriac.app.pending_stores.siblings import (
    copy_plan_with_single_broker,
    count_unfinished_chords,
    create_app_for_other_broker,
)
from celeriac.errors import BrokerUnavailable
from celeriac.pending import (
    PendingCount,
    PendingState,
    PendingStore,
    PendingTask,
    Revoke,
    StoredMessage,
    TaskFilter,
)
from celeriac.redaction import redacted
from celeriac.runtime import System
from celeriac.system.alive import process_may_be_alive

#: This broker is often down, and a process that polls should not wait for its timeout every time.
_RETRY_AFTER_S = 30.0


def inactive_broker_store_name(url: str) -> str:
    """Return the name of the store for the inactive broker at a URL."""
    return f"inactive broker {redacted(url)}"


class InactiveBrokerStore:
    """The tasks that were sent while another of the plan's brokers was in use.

    No worker of the current broker can receive them, so they are reported as staged. This includes the tasks
    that are blocked in a coordination store that belongs to the other broker.

    Args:
        system: The plan and its app.
        url: The other broker.
    """

    states: tuple[PendingState, ...] = ("staged",)

    def __init__(self, system: System, url: str) -> None:
        plan = system.plan
        self.url = url
        self.name = inactive_broker_store_name(url)
        other_plan = copy_plan_with_single_broker(plan, url)
        self._is_less_preferred = plan.brokers.index(url) > plan.brokers.index(plan.broker)
        self._shares_results = other_plan.results == plan.results
        self._other = System(other_plan, lambda: create_app_for_other_broker(system.app, other_plan))
        self.broker = BrokerPendingStore(self._other)
        self._outage: tuple[float, BrokerUnavailable] | None = None
        self._stores: list[PendingStore] = [self.broker]
        if other_plan.coordination != plan.coordination:
            self._stores.insert(0, BlockedTaskStore(self._other))

    def count(self) -> Sequence[PendingCount]:
        if self._outage is not None and time.monotonic() < self._outage[0]:
            raise self._outage[1].with_traceback(None)
        try:
            counts = [count for store in self._stores for count in store.count()]
        except BrokerUnavailable as error:
            self._outage = time.monotonic() + _RETRY_AFTER_S, error
            raise
        return [
            # Workers forward these tasks, so they must wake a pool that has none.
            replace(count, state="staged", reason=None, due=count.count if self._is_less_preferred else 0)
            for count in counts
            # RabbitMQ cannot count reserved tasks, but a broker that is not in use has no workers.
            if count.count
        ]

    def can_move_tasks_to_active_broker(self) -> bool:
        """Return whether this broker has tasks that workers may move to the active broker automatically.

        Tasks only move to a broker that the plan prefers, so that two groups of workers cannot pass them back and
        forth. They stay while this broker has workers, and while its own result backend is counting a chord, whose
        body would never be sent if its header ran with another backend.
        """
        if not self._is_less_preferred or not self.count():
            return False
        admin = self.broker.admin
        if admin.is_searchable:
            has_workers = any(
                not consumer.is_expired and process_may_be_alive(consumer.host, consumer.pid)
                for consumer in admin.consumers()
            )
        else:
            has_workers = any(queue.consumers for queue in self.broker.queue_states.values())
        return not has_workers and (self._shares_results or not count_unfinished_chords(self._other.app))

    def find(self, task_id: str) -> PendingTask | None:
        tasks = (store.find(task_id) for store in self._stores)
        return next((self._to_staged_task(task) for task in tasks if task is not None), None)

    def scan(self, selection: TaskFilter, queue: str | None = None) -> Iterator[PendingTask]:
        for store in self._stores:
            yield from map(self._to_staged_task, store.scan(selection, queue))

    def messages(self) -> Iterator[StoredMessage]:
        for store in self._stores:
            yield from store.messages()

    def remove(self, selection: TaskFilter, queue: str | None, revoke: Revoke) -> Iterator[Sequence[str]]:
        for store in self._stores:
            yield from store.remove(selection, queue, revoke)

    def export(self, target: Celery) -> Iterator[Mapping[str, int]]:
        for store in self._stores:
            yield from store.export(target)

    def close(self) -> None:
        with ExitStack() as stack:
            for store in self._stores:
                stack.callback(store.close)

    def _to_staged_task(self, task: PendingTask) -> PendingTask:
        return PendingTask(
            id=task.id,
            task=task.task,
            queue=task.queue,
            state="staged",
            store=self.name,
            sent_at=task.sent_at,
            preview=task.preview,
            described=task.described,
        )
