"""The number of tasks that additional workers could run, which drives autoscaling."""

from collections.abc import Mapping
from contextlib import closing

from celeriac.coordination import DocumentReader, open_document_reader
from celeriac.errors import CeleriacError
from celeriac.flow.interventions.overrides import Pause, pauses_by_queue, read_pauses_in_force
from celeriac.pending import PendingCounts
from celeriac.plan import Plan


def read_paused_queues(plan: Plan, reader: DocumentReader | None = None) -> dict[str, Pause] | None:
    """Return the queues that are currently paused, or None if the coordination store is unavailable."""
    try:
        if reader is not None:
            return pauses_by_queue(read_pauses_in_force(reader, plan.name))
        with closing(open_document_reader(plan.coordination, plan.folder)) as opened:
            return read_paused_queues(plan, opened)
    except CeleriacError:
        return None


def count_runnable_tasks(plan: Plan, counts: PendingCounts) -> dict[str, int]:
    """Return the number of ready and due tasks for each queue that is not paused.

    Stores other than the broker may be unavailable, because workers could not get tasks from them either.

    Raises:
        CeleriacError: If the number of ready tasks is unknown. Scaling on a guess could stop busy workers.
    """
    for gap in counts.gaps:
        if "ready" in gap.states:
            raise gap.error
    return zero_counts_of_paused_queues(
        plan, {queue: counts.runnable_count(queue) for queue in counts.queues}
    )


def zero_counts_of_paused_queues(plan: Plan, runnable: Mapping[str, int]) -> dict[str, int]:
    """Return a copy of the counts in which each paused queue has 0."""
    paused = (read_paused_queues(plan) or {}) if any(runnable.values()) else {}
    return {queue: 0 if queue in paused else count for queue, count in runnable.items()}
