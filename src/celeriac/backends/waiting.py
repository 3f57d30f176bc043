"""Waiting for results by reading the store whenever it may have changed."""

import time
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from typing import Any, Protocol, override

from celery import states
from celery.backends.base import SyncBackendMixin
from celery.result import AsyncResult, GroupResult, ResultSet
from kombu.utils.encoding import bytes_to_str

from celeriac.backends.base import Payload, observing_timeout, timeout_error
from celeriac.internals.backends import Backend, OnResult, ResultRecord

#: A task id and its result metadata.
type FinishedResult = tuple[str, Any]
_SHORTEST_S = 0.001


class ResultChangeSubscription(Protocol):
    """Tells one caller that is waiting for results when to read the store again."""

    def has_changes(self) -> bool:
        """Return whether the store should be read now. The first call returns True."""

    def wait_for_change(self, waited_s: float, read_s: float, at_most_s: float) -> None:
        """Sleep until a change is signalled, or for an interval that suits the store.

        Args:
            waited_s: The time since the wait began.
            read_s: The duration of the last read.
            at_most_s: The maximum sleep.
        """


class WaitingBackend(Backend, SyncBackendMixin):
    """A backend mixin that implements Celery's methods for waiting on results.

    They are built on `subscribe_to_results` and `read_finished_results`.
    """

    def subscribe_to_results(
        self, task_ids: Iterable[str]
    ) -> AbstractContextManager[ResultChangeSubscription]:
        """Subscribe to changes of these tasks."""
        raise NotImplementedError

    def read_finished_results(self, task_ids: Sequence[str]) -> Iterable[tuple[str, Payload]]:
        """Return the id and payload of each of these tasks that has finished."""
        raise NotImplementedError

    @override
    def wait_for(
        self,
        task_id: str,
        timeout: float | None = None,
        interval: float | None = None,
        no_ack: bool = True,
        on_interval: Callable[[], object] | None = None,
    ) -> ResultRecord:
        """Wait for a task to finish, and return its metadata. `interval` limits the time between reads.

        Raises:
            celery.exceptions.TimeoutError: If `timeout` seconds pass first.
        """
        self.require_results()
        if task_id in self.successes:
            meta: ResultRecord = self.get_task_meta(task_id)
            return meta
        return next(
            meta for _, meta in self._wait_for_outcomes({task_id: ()}, timeout, interval, None, on_interval)
        )

    @override
    def iter_native(
        self,
        result: Any,
        timeout: float | None = None,
        interval: float | None = None,
        no_ack: bool = True,
        on_message: OnResult | None = None,
        on_interval: Callable[[], object] | None = None,
    ) -> Iterator[FinishedResult]:
        """Yield each group member's id and metadata as it finishes. For a nested group, yield its members instead.

        If a member's predecessor has failed, the member was never sent, so the predecessor's failure is yielded for it.
        """
        self.require_results()
        members: list[Any] = result.results
        groups = [member for member in members if isinstance(member, GroupResult)]
        singles = [member for member in members if not isinstance(member, GroupResult)]
        for group in groups:
            yield str(group.id), group.results
        group_predecessors = predecessor_ids(result)
        predecessors: dict[str, list[str]] = {
            member.id: [*predecessor_ids(member), *group_predecessors] for member in singles
        }
        yield from self._wait_for_outcomes(predecessors, timeout, interval, on_message, on_interval)

    def get_many(
        self,
        task_ids: Iterable[str],
        timeout: float | None = None,
        interval: float | None = None,
        no_ack: bool = True,
        on_message: OnResult | None = None,
        on_interval: Callable[[], object] | None = None,
        max_iterations: int | None = None,
    ) -> Iterator[FinishedResult]:
        """Yield each task's id and metadata as it finishes, pausing at most `max_iterations` times."""
        predecessors: dict[str, Sequence[str]] = {bytes_to_str(task_id): () for task_id in task_ids}
        yield from self._wait_for_outcomes(
            predecessors, timeout, interval, on_message, on_interval, max_iterations
        )

    def _wait_for_outcomes(
        self,
        predecessors: Mapping[str, Sequence[str]],
        timeout: float | None,
        interval: float | None,
        on_message: OnResult | None,
        on_interval: Callable[[], object] | None,
        max_pauses: int | None = None,
    ) -> Iterator[FinishedResult]:
        """Wait for the tasks in `predecessors`, which maps each task id to the ids of its predecessors."""
        steps = self._poll_for_outcomes(predecessors, timeout, interval, on_message, on_interval, max_pauses)
        return (step for step in observing_timeout(steps, timeout) if step is not None)

    def _poll_for_outcomes(
        self,
        predecessors: Mapping[str, Sequence[str]],
        timeout: float | None,
        interval: float | None,
        on_message: OnResult | None,
        on_interval: Callable[[], object] | None,
        max_pauses: int | None,
    ) -> Generator[FinishedResult | None]:
        """Yield each task as it finishes, and None after each pause."""
        missing = set(predecessors)
        started_at = time.monotonic()
        pauses = 0
        with self.subscribe_to_results(missing.union(*predecessors.values())) as subscription:
            while missing:
                read_at = time.monotonic()
                found = (
                    self.call_with_retries(self._read_finished_or_upstream_failed, missing, predecessors)
                    if subscription.has_changes()
                    else ()
                )
                if on_interval:
                    # Celery's callback raises a parent's error, which must take precedence over the failures that it
                    # caused.
                    on_interval()
                for task_id, meta in found:
                    missing.discard(task_id)
                    if on_message is not None:
                        on_message(meta)
                    yield task_id, meta
                if not missing:
                    return
                now = time.monotonic()
                left_s = float("inf") if timeout is None else started_at + timeout - now
                if left_s <= 0:
                    raise timeout_error(missing)
                subscription.wait_for_change(
                    now - started_at, now - read_at, max_poll_pause_s(left_s, interval)
                )
                pauses += 1
                if max_pauses and pauses >= max_pauses:
                    return
                yield None

    def _read_finished_or_upstream_failed(
        self, missing: Iterable[str], predecessors: Mapping[str, Sequence[str]]
    ) -> list[FinishedResult]:
        waiting = set(missing)
        found: list[FinishedResult] = []
        for task_id, meta in self._find_finished_tasks(sorted(waiting)):
            waiting.discard(task_id)
            found.append((task_id, meta))
        earlier = sorted({task_id for other_id in waiting for task_id in predecessors[other_id]})
        failed = {
            task_id: meta
            for task_id, meta in self._find_finished_tasks(earlier)
            if meta["status"] in states.PROPAGATE_STATES
        }
        if not failed:
            return found
        for task_id in sorted(waiting):
            cause = next((other_id for other_id in predecessors[task_id] if other_id in failed), None)
            if cause is not None:
                found.append((task_id, failed[cause]))
        return found

    def _find_finished_tasks(self, task_ids: list[str]) -> Iterator[tuple[str, ResultRecord]]:
        for task_id, payload in self.read_finished_results(task_ids):
            meta = self.decode_result(payload)
            # Failures are not cached, because a replay can turn them into successes.
            if meta["status"] == states.SUCCESS:
                self.successes[task_id] = meta
            yield task_id, meta


def max_poll_pause_s(left_s: float, interval_s: float | None) -> float:
    """Return the maximum pause, given the time until the timeout and the caller's polling interval."""
    return left_s if interval_s is None else min(left_s, max(interval_s, _SHORTEST_S))


def predecessor_ids(result: AsyncResult | ResultSet) -> list[str]:
    """Return the ids of the tasks that must succeed before this result's tasks are sent."""
    found: list[str] = []
    node = result.parent
    while node is not None:
        if isinstance(node, AsyncResult):
            found.append(node.id)
        node = node.parent
    return found
