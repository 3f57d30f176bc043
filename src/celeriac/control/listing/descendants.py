"""Counts all tasks that a task has called, directly or through its children.

The journals list a task's children, so the tree is read one generation at a time. They lack the finished items of a
loop, and a child's journal expires an hour after its end. The history adds what it has of those.
"""

import time
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence, Set
from itertools import batched

from celery import states as celery_states
from msgspec.structs import replace
lazy from celery import Celery

from celeriac.control.history import History
from celeriac.flow import get_flow_control
from celeriac.flow.messages import permit_ticket_of_task_id
from celeriac.message import wire
from celeriac.records import RunFilter, RunRecord
from celeriac.steps import Progress, StepProgress
from celeriac.steps.journals.documents import KEPT_AFTER_SENDS, JournalStore
from celeriac.steps.journals.progress import progress_of

#: The state of a task that has not ended, if the history does not say more.
UNFINISHED = "unfinished"
ENDS = {
    celery_states.SUCCESS: "succeeded",
    celery_states.FAILURE: "failed",
    celery_states.REVOKED: "revoked",
}
#: The recorded states that stand for themselves, so that the run need not be read.
_PLAIN_STATES = frozenset({"succeeded", "failed", "running"})
_CHUNK = 500
#: The database sorts all runs of a root for each page, so there must be few pages.
_PAGE = 20_000


class Descendants:
    """The descendants of one job. Its methods raise `CeleriacError` if a store is unavailable.

    Attributes:
        counts: The number of descendants in each state.
        of_open_calls: The same for the children of each unfinished call, by the call's key.
        is_exact: False if some come from the history, or are known to be missing.
    """

    def __init__(self, app: Celery, task_id: str) -> None:
        self._app, self._task_id = app, task_id
        self.counts = Counter[str]()
        self.of_open_calls: dict[str | None, Counter[str]] = {}
        self.is_exact = True
        self._counted = {task_id}
        self._has_loop = self._has_old_call = self._has_grandchildren = False

    def count_below(self, history: History, members: Sequence[str]) -> None:
        """Count the descendants of the tasks of a group or a chord."""
        if get_flow_control(self._app).coordination_store_exists():
            self.count(history, list(self._read_checkpoints(members)))

    def count(self, history: History, generation: Sequence[Progress]) -> None:
        """Count the descendants of the tasks that have these checkpoints."""
        self.count_in_journals(history, generation)
        may_lack_some = self._has_loop or self._has_old_call
        if may_lack_some and (recorded := count_recorded(history, self._task_id, self._counted)):
            self.counts.update(recorded)
            self.is_exact = False

    def count_in_journals(self, history: History, generation: Sequence[Progress]) -> None:
        """Like `count`, without the descendants that only the history knows."""
        while calls := list(self._calls_in(generation)):
            self._has_grandchildren |= bool(self.counts)
            generation = list(self._read_checkpoints(self._count_children(history, calls)))
        if self._has_old_call and self._has_grandchildren:
            self.is_exact = False

    def _calls_in(self, generation: Iterable[Progress]) -> Iterator[StepProgress]:
        expired_before = time.time() - KEPT_AFTER_SENDS.total_seconds()
        for checkpoints in generation:
            loops = [step for step in checkpoints.steps if step.kind == "each"]
            open_loops = tuple(step.name for step in loops if step.finished_at is None)
            self._has_loop |= bool(loops)
            for step in checkpoints.steps:
                if step.awaited_key is not None and step.children:
                    self._has_old_call |= step.started_at < expired_before
                    self.is_exact &= not step.name.startswith(open_loops)
                    yield step

    def _count_children(self, history: History, calls: Sequence[StepProgress]) -> list[str]:
        """Count the children of one generation's calls, and return their ids."""
        ids = {step.awaited_key: child_ids(step) for step in calls}
        awaited = [task_id for step in calls if step.finished_at is None for task_id in ids[step.awaited_key]]
        states = states_of(self._app, history, read_recorded_ends(self._app, awaited))
        for step in calls:
            own = ids[step.awaited_key]
            if step.finished_at is None:
                counts = self.of_open_calls[step.awaited_key] = Counter(states[it] for it in own)
            else:
                counts = Counter({ENDS[state]: count for state, count in step.unsuccessful.items()})
                counts += Counter(succeeded=len(own) - counts.total())
            self.counts.update(counts)
        children = [task_id for own in ids.values() for task_id in own if task_id not in self._counted]
        self._counted.update(children)
        return children

    def _read_checkpoints(self, task_ids: Sequence[str]) -> Iterator[Progress]:
        """Yield the checkpoints of those tasks that have some, also if they have ended."""
        store = JournalStore(get_flow_control(self._app).context)
        for chunk in batched(task_ids, _CHUNK):
            for slots in store.slots_of_each(chunk):
                if heads := [slot.head for slot in slots if slot.head]:
                    latest = max(heads, key=lambda head: head.resumed_at)
                    yield progress_of(store, replace(latest, state="suspended"))


def count_recorded(history: History, task_id: str, known: Set[str]) -> Counter[str]:
    """Count the recorded descendants of a task that are not `known`. That set includes the task itself."""
    counts = Counter[str]()
    wanted = filter_for_children(history, task_id)
    if wanted is None:
        return counts
    called: defaultdict[str | None, list[str]] = defaultdict(list)
    states: dict[str, str] = {}
    runs: list[RunRecord] = []
    while runs := history.page(RunFilter(root_id=wanted.root_id), _PAGE, runs[-1] if runs else None):
        for chunk in batched(runs, _CHUNK):
            states |= history.states_of(chunk)
        for run in runs:
            called[_caller_of(run)].append(run.run.task_id)
    callers = list(known)
    while callers:
        children = [child for child in called.pop(callers.pop(), ()) if child not in known]
        counts.update(states[child] for child in children)
        callers += children
    return counts


def _caller_of(run: RunRecord) -> str | None:
    facts = (event.detail.facts for event in run.run.history if event.detail)
    return next((each.caller for each in facts if each and each.caller), None)


def child_ids(step: StepProgress) -> list[str]:
    """Return the ids of the tasks that a call awaits or has awaited."""
    if step.awaited_key is None or not step.children:
        return []
    return wire.Children(step.awaited_key, step.children).ids()


def filter_for_children(history: History, task_id: str) -> RunFilter | None:
    """Return the filter for a task's recorded children, or None if the history shows no call of it."""
    run = history.get(task_id) if history.is_recording_enabled else None
    if run is None or not any(event.suspension == "call" for event in run.run.history):
        return None
    return RunFilter(root_id=run.run.description.root_id or task_id, caller=task_id)


def read_recorded_ends(app: Celery, task_ids: Sequence[str]) -> dict[str, str | None]:
    """Return how each child has ended according to the coordination store, or None if it has not."""
    recorded = get_flow_control(app).dependencies.read_recorded_states(task_ids)
    return dict(zip(task_ids, map(ENDS.get, recorded), strict=True))


def states_of(app: Celery, history: History, ends: Mapping[str, str | None]) -> dict[str, str]:
    """Return the tasks' states. The history adds which failures are dead letters, and where unfinished tasks are."""
    recorded: dict[str, str] = {}
    if history.is_recording_enabled:
        recorded = history.recorded_states([task_id for task_id, end in ends.items() if end != "succeeded"])
        unclear = [task_id for task_id, state in recorded.items() if state not in _PLAIN_STATES]
        for chunk in batched(unclear, _CHUNK):
            runs = history.page(RunFilter(task_ids=chunk), len(chunk))
            recorded |= history.states_of(runs)
            sleeping = (run.run.task_id for run in runs if run.run.history[-1].suspension == "sleep")
            recorded |= dict.fromkeys(sleeping, "scheduled")
        unfinished = [task_id for task_id, end in ends.items() if end is None]
        recorded |= dict.fromkeys(_select_blocked(app, unfinished), "blocked")
    states = {}
    for task_id, end in ends.items():
        seen = recorded.get(task_id, UNFINISHED)
        if end == "failed" and seen == "dead":
            states[task_id] = seen
        else:
            states[task_id] = end or seen
    return states


def _select_blocked(app: Celery, task_ids: Sequence[str]) -> list[str]:
    """Return the tasks that wait in the coordination store. The history does not see every way into it or out of it."""
    flow = get_flow_control(app)
    if not task_ids or not flow.coordination_store_exists():
        return []
    ids = {permit_ticket_of_task_id(task_id): task_id for task_id in task_ids}
    return [ids[ticket] for ticket in flow.context.permits.select_parked_tickets(list(ids))]
