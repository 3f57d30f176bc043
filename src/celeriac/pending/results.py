"""Query results that are combined from all stores of pending tasks. Each lists the stores that were unavailable."""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field

from celeriac.errors import CeleriacError
from celeriac.pending.states import BlockedReason, PendingState
from celeriac.pending.store import PendingCount, PendingTask, UnsupportedOperation


@dataclass(frozen=True)
class UnavailableStore:
    """A store of pending tasks that could not be queried, so its tasks are missing from a result.

    Attributes:
        store: The name of the store.
        states: The states of the tasks that it may hold.
        error: Why it could not answer.
    """

    store: str
    states: tuple[PendingState, ...]
    error: CeleriacError

    @property
    def message(self) -> str:
        """The reason, as one line without a final period."""
        return self.error.summary

    @property
    def is_unsupported(self) -> bool:
        """Whether the store lacks the operation, as opposed to being unavailable."""
        return isinstance(self.error, UnsupportedOperation)

    def __str__(self) -> str:
        return f"Could not check the {self.store}: {self.message}."


@dataclass(frozen=True)
class PendingCounts:
    """The number of pending tasks in all stores.

    The methods accept a queue, a state and a reason as filters. A filter that is None matches everything.

    Attributes:
        counts: The counts of each store that answered, by the name of the store.
        gaps: The stores that did not answer.
    """

    counts: Mapping[str, Sequence[PendingCount]] = field(default_factory=dict)
    gaps: tuple[UnavailableStore, ...] = ()

    @property
    def queues(self) -> tuple[str, ...]:
        """The sorted names of all queues for which any store reported a count."""
        return tuple(sorted({count.queue for count in self._matching_counts()}))

    def total(
        self, queue: str | None = None, state: PendingState | None = None, reason: BlockedReason | None = None
    ) -> int | None:
        """Return the number of matching tasks, or None if a store that may hold some could not count them."""
        state = "blocked" if reason is not None else state
        if any(state is None or state in gap.states for gap in self.gaps):
            return None
        if any(count.count is None for count in self._matching_counts(queue, state, reason)):
            return None
        return self.known_task_count(queue, state, reason)

    def known_task_count(
        self, queue: str | None = None, state: PendingState | None = None, reason: BlockedReason | None = None
    ) -> int:
        """Return the number of matching tasks that could be counted. This is a lower bound."""
        return sum(count.count or 0 for count in self._matching_counts(queue, state, reason))

    def blocked_counts_by_reason(self, queue: str | None = None) -> dict[BlockedReason, int]:
        """Return the number of blocked tasks for each reason, the most frequent first."""
        reasons: Counter[BlockedReason] = Counter()
        for count in self._matching_counts(queue, "blocked"):
            if count.reason is not None and count.count:
                reasons[count.reason] += count.count
        return dict(reasons.most_common())

    def counts_by_store(self, queue: str | None = None, state: PendingState | None = None) -> dict[str, int]:
        """Return the number of matching tasks in each store that has some."""
        counts = {
            store: PendingCounts({store: counts}).known_task_count(queue, state)
            for store, counts in self.counts.items()
        }
        return {store: count for store, count in counts.items() if count}

    def oldest_age_s(
        self, queue: str | None = None, state: PendingState | None = None, reason: BlockedReason | None = None
    ) -> float | None:
        """Return the age of the oldest matching task, or None if there is none or no age is known."""
        ages_s = (count.oldest_age_s for count in self._matching_counts(queue, state, reason) if count.count)
        return max((age_s for age_s in ages_s if age_s is not None), default=None)

    def is_estimated(self, queue: str | None = None, state: PendingState | None = None) -> bool:
        """Return whether any of the matching counts comes from a sample."""
        return any(count.is_estimated for count in self._matching_counts(queue, state))

    def runnable_count(self, queue: str) -> int:
        """Return the number of tasks that an additional worker could run: those that are ready or due."""
        return self.known_task_count(queue, "ready") + sum(
            count.due for count in self._matching_counts(queue)
        )

    def _matching_counts(
        self, queue: str | None = None, state: PendingState | None = None, reason: BlockedReason | None = None
    ) -> Iterator[PendingCount]:
        for counts in self.counts.values():
            for count in counts:
                is_selected = queue in (None, count.queue) and state in (None, count.state)
                if is_selected and reason in (None, count.reason):
                    yield count


@dataclass(frozen=True)
class TaskLookupResult:
    """The result of searching for one task.

    Attributes:
        task: The task, or None if no store that answered has it.
        searched: The names of the stores that answered.
    """

    task: PendingTask | None
    searched: tuple[str, ...] = ()
    gaps: tuple[UnavailableStore, ...] = ()


@dataclass(frozen=True)
class TaskScanResult:
    """The tasks that match a filter. `is_truncated` means that more tasks match than were requested."""

    tasks: tuple[PendingTask, ...]
    gaps: tuple[UnavailableStore, ...] = ()
    is_truncated: bool = False


@dataclass(frozen=True)
class TaskRemovalResult:
    """The tasks that were revoked and removed. The stores in `gaps` may still hold matching tasks."""

    ids: tuple[str, ...]
    gaps: tuple[UnavailableStore, ...] = ()
    task_names: tuple[str, ...] = ()


@dataclass(frozen=True)
class TaskExportResult:
    """The number of tasks that were moved to another broker, by queue. The stores in `gaps` may still hold tasks."""

    queues: Mapping[str, int]
    gaps: tuple[UnavailableStore, ...] = ()
