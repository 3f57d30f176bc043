"""Listing, showing and following the history of task runs."""

import time
from collections.abc import Iterable, Iterator, Sequence
from datetime import timedelta

import msgspec

from celeriac.errors import RecordsError
from celeriac.flow.identity import key_text, short_sha256_digest
from celeriac.internals.python import cached_property
from celeriac.pending.states import state_word
from celeriac.plan import Plan
from celeriac.records import (
    RUN_STATES,
    DeadLetterStore,
    Letter,
    LetterFilter,
    Run,
    RunFilter,
    RunOutcome,
    RunRecord,
    RunState,
    RunStore,
    SearchPage,
    latest_generation,
    without_blocked_starts,
)
from celeriac.records.key_match import KeyMatch, digest_key
from celeriac.records.letter import OPEN
from celeriac.system.clock import SYSTEM, Clock

#: The states that `--failed` selects.
FAILED: tuple[RunState, ...] = ("failed", "dead", "rejected")
#: The recorded states that can stand for a state, besides its other names.
_ALSO_RECORDED_AS = {"blocked": "returned", "failed": "dead", "merged": "revoked"}
#: How far back `follow` searches for late events, such as those from workers whose clocks are behind.
_LATE_EVENT_WINDOW_S = 10.0
_FOLLOW_EVERY_S = 0.5
_PAGE_SIZE = 500


class RunView(msgspec.Struct, frozen=True, kw_only=True):
    """A run with its dead letters and related runs.

    Attributes:
        letters: Its dead letters, newest first.
        family: Other runs that have the same root task.
        family_count: The total number of those runs, which can exceed the length of `family`.
    """

    seen: RunRecord
    letters: tuple[Letter, ...]
    family: tuple[RunRecord, ...]
    family_count: int


def run_filter(
    *,
    task: str | None = None,
    states: tuple[RunState, ...] | None = None,
    queue: str | None = None,
    worker: str | None = None,
    since: timedelta | float | None = None,
    until: timedelta | float | None = None,
    slow: timedelta | None = None,
    text: str | None = None,
    root_id: str | None = None,
    clock: Clock = SYSTEM,
) -> RunFilter:
    """Build a filter for runs.

    `since` and `until` bound the time of a run's last event, each as an age or in epoch seconds. `slow` is the
    minimum run time.
    """
    return RunFilter(
        task=task,
        states=states,
        queue=queue,
        worker=worker,
        seen_after=_age_or_time_to_timestamp(since, clock),
        seen_before=_age_or_time_to_timestamp(until, clock),
        ran_s=None if slow is None else slow.total_seconds(),
        text=text,
        root_id=root_id,
    )


def _age_or_time_to_timestamp(when: timedelta | float | None, clock: Clock) -> float | None:
    return clock.wall() - when.total_seconds() if isinstance(when, timedelta) else when


def lifecycle_state(run: RunRecord) -> str:
    """Return the lifecycle state that a task's history implies."""
    state = run.outcome.state
    if state == "revoked" and run.detail("merged_into"):
        return "merged"
    if state == "returned" and run.run.history[-1].blocked:
        return "blocked"
    if state in ("sent", "received") and (run.run.description.eta or 0) > time.time():
        return "scheduled"
    return state_word(state)


def recorded_states_of(states: Iterable[str]) -> list[RunState]:
    """Return the recorded states that these lifecycle states or recorded states can come from."""
    wanted = {name for state in states for name in (state, _ALSO_RECORDED_AS.get(state))}
    # Most returned tasks are blocked, so a search for ready tasks leaves them out.
    return [it for it in RUN_STATES if it in wanted or (state_word(it) in wanted and it != "returned")]


def candidate_states(states: Sequence[str]) -> tuple[RunState, ...] | None:
    """Return the recorded states of all runs that `History.in_states` may select."""
    is_waiting = {"scheduled", "ready"} & {*states}
    return (
        tuple(recorded_states_of([*states, *(("sent", "received", "returned") if is_waiting else ())]))
        or None
    )


def key_headers(key: object) -> tuple[str, str]:
    """Return the forms in which a key travels: its text, or a digest if it is long or the plan encrypts or signs."""
    if not (text := key_text(key)):
        raise RecordsError("RECORD-013", "the key is empty.", fix="give the exact value of a task's key")
    return text, short_sha256_digest(text)


class History:
    """A project's history of runs. Every method raises `RecordsError` if the records are unavailable."""

    def __init__(self, plan: Plan, clock: Clock = SYSTEM) -> None:
        self._plan = plan
        self._clock = clock

    @property
    def is_recording_enabled(self) -> bool:
        """Whether the plan records runs. Existing records are readable either way."""
        return self._plan.records is not None

    def search_gaps(self, text: str | None) -> list[str]:
        """Return a sentence for each place that a search for `text` does not read."""
        gap = "Only the start of large arguments was searched. `celeriac dead export` shows dead letters in full."
        return [gap] if text and self._plan.payloads else []

    def match_key(self, key: object) -> KeyMatch:
        """Return what finds the messages, runs and dead letters with a key."""
        headers, salt = key_headers(key), self._runs.key_salt()
        return KeyMatch(salt, frozenset(digest_key(salt, header) for header in headers), headers)

    def key_salt(self) -> str:
        """Return the secret salt of the keys' digests, or "" if no key has been recorded."""
        return self._runs.key_salt()

    def key_digests(self, task_ids: list[str]) -> dict[str, int]:
        """Return the key digests of these tasks. A task that was recorded without a key is omitted."""
        return self._runs.key_digests(task_ids)

    def recorded_key(self, task_id: str) -> KeyMatch | None:
        """Return the key with which a task was recorded, if any."""
        digests = frozenset(self.key_digests([task_id]).values())
        return KeyMatch(self._runs.key_salt(), digests) if digests else None

    def tasks_recorded_without_key(self, wanted: RunFilter) -> list[str]:
        """Return the names of the tasks that may have runs which a search by key cannot judge."""
        return self._runs.tasks_recorded_without_key(wanted)

    def page(
        self, wanted: RunFilter, limit: int = 50, after: RunRecord | None = None, skip: int = 0
    ) -> list[RunRecord]:
        """Return a page of runs, most recently updated first.

        The page starts after the run `after`, or at the offset `skip`.
        """
        return self._runs.find(wanted, limit, after, skip)

    def count(self, wanted: RunFilter, at_most: int | None = None) -> int:
        """Count the matching runs, stopping at `at_most`."""
        return self._runs.count(wanted, at_most)

    def count_states(self, wanted: RunFilter) -> dict[str, int]:
        """Count the matching runs by their recorded state."""
        return self._runs.count_states(wanted)

    def recorded_states(self, task_ids: Sequence[str]) -> dict[str, str]:
        """Return the recorded state of those tasks that have one, without reading their runs."""
        return self._runs.recorded_states(task_ids)

    def count_by_state(self) -> dict[str, int]:
        """Count all runs by state."""
        return self._runs.count_by_state()

    def recent_workers(self) -> set[str]:
        """Return the workers that have recently sent task events."""
        return self._runs.recent_workers()

    def search(self, wanted: RunFilter, limit: int = 50, after: RunRecord | None = None) -> SearchPage:
        """Return a page like `page`, in bounded time. Conditions that have no index search only the newest runs."""
        return self._runs.search(wanted, limit, after)

    def scan(self, wanted: RunFilter) -> Iterator[RunRecord]:
        """Yield the runs on all pages of a `search`."""
        page = self.search(wanted, _PAGE_SIZE).runs
        while page:
            yield from page
            page = self.search(wanted, _PAGE_SIZE, page[-1]).runs

    def page_in_states(self, wanted: RunFilter, states: Sequence[str], limit: int) -> list[RunRecord]:
        """Return the newest matches that `in_states` selects."""
        found: list[RunRecord] = []
        page: list[RunRecord] = []
        while len(found) < limit and (page := self.page(wanted, max(limit, 50), page[-1] if page else None)):
            found += self.in_states(page, states)
        return found[:limit]

    def in_states(self, runs: list[RunRecord], states: Sequence[str]) -> list[RunRecord]:
        """Return the runs whose state or recorded state is one of `states`, or all runs if that is empty."""
        words = self.states_of(runs) if states else {}
        return [it for it in runs if not states or {it.outcome.state, words[it.run.task_id]} & {*states}]

    def states_of(self, runs: Sequence[RunRecord]) -> dict[str, str]:
        """Return the state of each run by task id. One whose dead letter was discarded or replayed has only failed."""
        states = {run.run.task_id: lifecycle_state(run) for run in runs}
        if dead := tuple(task_id for task_id, state in states.items() if state == "dead"):
            letters = self._letters.find_for_list(LetterFilter(task_ids=dead, states=OPEN), 2 * len(dead))
            states |= dict.fromkeys(set(dead) - {letter.task_id for letter in letters}, "failed")
        return states

    def find_discarded(self, runs: Iterable[RunRecord]) -> set[str]:
        """Return the ids of the runs that have ended as a dead letter which was then discarded."""
        dead = tuple(run.run.task_id for run in runs if run.outcome.state == "dead")
        if not dead:
            return set()
        wanted = LetterFilter(task_ids=dead, states=(*OPEN, "discarded"))
        letters = self._letters.find_for_list(wanted, 2 * len(dead))
        unresolved = {letter.task_id for letter in letters if letter.state in OPEN}
        return {str(letter.task_id) for letter in letters} - unresolved

    def recent_workflow_runs(self, limit: int, wanted: RunFilter = RunFilter()) -> list[RunRecord]:  # noqa: B008 - frozen
        """Return a sample of the recent runs that match `wanted` and may be part of a workflow."""
        return self._runs.recent_workflow_runs(limit, wanted)

    def runs_with_id_prefix(self, prefix: str, limit: int = 50) -> list[RunRecord]:
        """Return the runs whose task id starts with `prefix`, in the order of their ids."""
        found = (self._runs.get(match) for match in self._runs.ids_with_prefix(prefix, limit))
        return [match for match in found if match is not None]

    def get(self, task_id: str) -> RunRecord | None:
        """Return a task's run, or None if it has not been recorded."""
        return self._runs.get(task_id)

    def show(self, prefix: str, relatives: int = 20) -> RunView:
        """Return the run whose task id starts with `prefix`, with up to `relatives` related runs.

        Raises:
            RecordsError: If no run matches, or several do.
        """
        record = self._runs.get(self._resolve_id_prefix(prefix))
        if record is None:  # it has just been pruned
            raise self._unknown_run_error(prefix)
        root = record.run.description.root_id or record.run.task_id
        wanted = RunFilter(root_id=root)
        family = [
            relative
            for relative in self._runs.find(wanted, relatives + 1)
            if relative.run.task_id != record.run.task_id
        ]
        return RunView(
            seen=record,
            letters=tuple(self._letters.find(LetterFilter(task_id=record.run.task_id), limit=10)),
            family=tuple(family[:relatives]),
            family_count=max(self._runs.count(wanted) - 1, len(family)),
        )

    def follow_run_updates(self, wanted: RunFilter) -> Iterator[RunRecord]:
        """Yield each matching run whenever it changes from now on. The iterator never ends."""
        shown: dict[str, Run] = {}
        since = self._clock.wall()
        for record in self._runs_updated_since(wanted, since - _LATE_EVENT_WINDOW_S):
            shown[record.run.task_id] = record.run
        while True:
            for record in self._runs_updated_since(wanted, since - _LATE_EVENT_WINDOW_S):
                if shown.get(record.run.task_id) != record.run:
                    shown[record.run.task_id] = record.run
                    yield record
            since = self._clock.wall()
            shown = {
                name: run
                for name, run in shown.items()
                if run.history[-1].at >= since - 2 * _LATE_EVENT_WINDOW_S
            }
            time.sleep(_FOLLOW_EVERY_S)

    def close(self) -> None:
        """Close the database connections."""
        if "_runs" in vars(self):  # Opening a store only to close it would be slow.
            self._runs.close()
        if "_letters" in vars(self):
            self._letters.close()

    def _runs_updated_since(self, wanted: RunFilter, at: float) -> list[RunRecord]:
        narrowed = msgspec.structs.replace(wanted, seen_after=max(at, wanted.seen_after or 0.0))
        found = page = self._runs.find(narrowed, _PAGE_SIZE)
        while len(page) == _PAGE_SIZE:
            page = self._runs.find(narrowed, _PAGE_SIZE, page[-1])
            found = found + page
        return found[::-1]

    def _resolve_id_prefix(self, prefix: str) -> str:
        ids = self._runs.ids_with_prefix(prefix, limit=5)
        if prefix in ids or len(ids) == 1:
            return prefix if prefix in ids else ids[0]
        if ids:
            raise RecordsError(
                "RECORD-010",
                f'"{prefix}" matches more than one task id.',
                known=ids,
                fix="write more of it",
            )
        raise self._unknown_run_error(prefix)

    def _unknown_run_error(self, prefix: str) -> RecordsError:
        fix = "see celeriac runs; celeriac why also searches the broker and the result backend"
        if not self.is_recording_enabled:
            fix = "add a table [records] to the plan; celeriac why also searches the broker and the result backend"
        return RecordsError(
            "RECORD-011", f'no run of a task "{prefix}" is on record.', fix=fix, is_not_found=True
        )

    @cached_property
    def _runs(self) -> RunStore:
        return RunStore(self._plan.state, self._plan.folder, self._clock)

    @cached_property
    def _letters(self) -> DeadLetterStore:
        return DeadLetterStore(self._plan.state, self._plan.folder, self._clock)


def run_to_json(seen: RunRecord) -> dict[str, object]:
    """Return a run's state, description and events as JSON values."""
    run, outcome = seen.run, seen.outcome
    description = msgspec.structs.asdict(run.description)
    for hidden in ("is_full", "at"):
        del description[hidden]
    return {
        "task_id": run.task_id,
        **msgspec.structs.asdict(outcome),
        "attempts": seen.attempts,
        **description,
        "facts": seen.described.facts(),
        "error": run.mishap.error if run.mishap else None,
        "traceback": run.mishap.traceback if run.mishap else None,
        "history": [
            {**msgspec.structs.asdict(event), "detail": msgspec.to_builtins(event.detail)}
            for event in run.history
        ],
    }


def workers_that_ran_task(seen: RunRecord) -> list[str]:
    """Return the workers that started a run's latest generation, in order and without duplicates."""
    began = [
        event.worker
        for event in without_blocked_starts(latest_generation(seen.run.history))
        if event.state == "running" and event.worker
    ]
    return list(dict.fromkeys(began))


def current_state_start_time(seen: RunRecord) -> float:
    """Return when a run entered its current state, in epoch seconds."""
    outcome: RunOutcome = seen.outcome
    return max(
        (event.at for event in latest_generation(seen.run.history) if event.state == outcome.state),
        default=outcome.seen_at,
    )
