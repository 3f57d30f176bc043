"""Sends the tasks of due schedules in three steps: pick the occurrence, publish the task, and record it as sent.

Each step is done for a batch of schedules, and is recorded in the ledger before the next step begins.
"""

import math
from collections.abc import Callable, Iterable, Sequence
from datetime import UTC, datetime
from enum import Enum, auto
from itertools import takewhile
from typing import NamedTuple

from celery import Celery
from msgspec.structs import replace

from celeriac.coordination import ABSENT, LeaseTerm
from celeriac.errors import CeleriacError, ScheduleError
from celeriac.events import emit
from celeriac.message import wire
from celeriac.message.keys import IdempotencyKey, noting_keys
from celeriac.schedule.definitions import declare_definition
from celeriac.schedule.leadership import LeaderElection
from celeriac.schedule.ledger import OFF, LedgerEntry, ScheduleLedger, ScheduleState
from celeriac.schedule.own import (
    SAME_RUN_S,
    last_missed_own_occurrence,
    reconcile,
    record_disabled,
    with_last_run,
)
from celeriac.schedule.planned import ConditionalTimes
from celeriac.schedule.sending import ScheduledTask, SchedulePublisher, has_stored_result, has_task_ended
from celeriac.schedule.skips import future_skips, remove_skips, restore_skips
from celeriac.schedule.slots import (
    DeclaredSchedule,
    ScheduleTimes,
    count_missed_occurrences,
    last_missed_occurrence,
)
from celeriac.system.backoff import Backoff
from celeriac.system.clock import SYSTEM, Clock

#: The number of schedules in a batch.
DISPATCH_BATCH_SIZE = 500
#: How often to check an unfinished run, or retry a schedule after an error.
_RECHECK_S = 1.0
#: The bounds of the exponential backoff after a failed publish.
_FIRST_PAUSE_S, _LONGEST_PAUSE_S = 0.2, 5.0
#: A batch gets enough steps to finish one occurrence. After that its time is limited, so that the lease is renewed.
_MIN_BATCH_STEPS, _MAX_BATCH_TIME_S = 5, 0.1
#: The maximum number of queued occurrences with `overlap = "queue"`.
MAX_QUEUED_OCCURRENCES = 100
#: An entry that was written less than this far in the future is left alone.
_CLOCK_TOLERANCE_S = 2.0
#: What celery-once and celery-singleton raise if an equal call is pending.
_DUPLICATE_ERRORS = ("AlreadyQueued", "DuplicateTaskError")


class DueSchedule(NamedTuple):
    """A schedule that is being processed, with its latest ledger entry."""

    declared: DeclaredSchedule
    page: LedgerEntry


class PickedOccurrenceAction(Enum):
    """The next step for a picked occurrence: publish its task, or record that it was published."""

    TO_SEND = auto()
    SENT = auto()


#: An entry to write, the next step for a picked occurrence, or the time at which the schedule is next due.
Step = ScheduleState | PickedOccurrenceAction | float
type NextDueTimes = list[tuple[DeclaredSchedule, float]]


class ScheduleDispatcher:
    """Publishes the tasks of due schedules while this beat is the leader."""

    def __init__(
        self,
        app: Celery,
        ledger: ScheduleLedger,
        publisher: SchedulePublisher,
        leadership: LeaderElection,
        deadline_s: float,
        on_sent: Callable[[Sequence[DeclaredSchedule], float], None],
        clock: Clock = SYSTEM,
    ) -> None:
        """Create a dispatcher.

        Args:
            deadline_s: How late an occurrence can be before it counts as missed.
            on_sent: Called with the schedules that were sent, and the time.
        """
        self._app = app
        self._ledger = ledger
        self._publisher = publisher
        self._leadership = leadership
        self._deadline_s = deadline_s
        self._on_sent = on_sent
        self._clock = clock
        self._sent_but_unrecorded: dict[str, float] = {}
        #: For each schedule whose occurrence this beat was the first to pick, the version of that pick in the ledger.
        self._first_picks: dict[str, int] = {}
        #: The occurrence of each schedule whose latest call the application refused as a duplicate.
        self._refused: dict[str, float] = {}
        #: The backoff and the time of the next attempt, for each schedule whose last publish failed.
        self._failures: dict[str, tuple[Backoff, float]] = {}
        #: Each schedule object that has its own `is_due`, and when that wants to be called next.
        self._next_checks: dict[str, tuple[object, float]] = {}
        #: Whether a publish failed in the last call of `dispatch_due_schedules`.
        self.has_failed_to_publish = False
        #: For each kind of trouble, the schedules that had it when they were last processed, with its severity.
        self.troubled: dict[str, dict[str, int]] = {"faulty": {}, "failing": {}, "held up": {}}

    def reset_publish_backoff(self) -> None:
        """Forget earlier failures, because another beat may have been the leader in the meantime."""
        self._failures.clear()
        for severities in self.troubled.values():
            severities.clear()

    def dispatch_due_schedules(self, schedules: Sequence[DeclaredSchedule]) -> NextDueTimes:
        """Process one batch of schedules, and return when each is next due, in epoch seconds.

        A time in the past means immediately, and infinity means never.

        Raises:
            CoordinationError: If the store is unavailable. The caller must retry all of the schedules.
        """
        self.has_failed_to_publish = False
        next_due_times: NextDueTimes = []
        jobs = self._load_ledger_entries_of_due_schedules(schedules, next_due_times)
        steps, ends_at = 0, self._clock.steady() + _MAX_BATCH_TIME_S
        while jobs and (steps < _MIN_BATCH_STEPS or self._clock.steady() < ends_at):
            term = self._leadership.unexpired_lease_term()
            if term is None:
                break
            steps += 1
            jobs = self._advance_schedules_one_step(jobs, term, next_due_times)
        return [*next_due_times, *((job.declared, 0.0) for job in jobs)]

    def _load_ledger_entries_of_due_schedules(
        self, schedules: Sequence[DeclaredSchedule], next_due_times: NextDueTimes
    ) -> list[DueSchedule]:
        ledger_entries = self._ledger.read_many([declared.name for declared in schedules])
        jobs = []
        for declared in schedules:
            for severities in self.troubled.values():
                severities.pop(declared.name, None)
            ledger_entry = ledger_entries.get(declared.name) or LedgerEntry(
                declared.name, ScheduleState(text=OFF, settled=0.0), ABSENT
            )
            if isinstance(ledger_entry, ScheduleError):
                next_due_times.append(
                    (declared, self._log_error_and_return_retry_time(declared, ledger_entry))
                )
            elif declared.source != "stored":
                jobs.append(DueSchedule(declared, ledger_entry))
            elif (current := self._read_definition(ledger_entry)) is not None:
                jobs.append(DueSchedule(current, ledger_entry))
            else:
                next_due_times.append((declared, math.inf))
        return jobs

    def _read_definition(self, page: LedgerEntry) -> DeclaredSchedule | None:
        """Return a stored schedule, or None if it is deleted, moving or invalid."""
        if page.entry.definition is None:
            return None
        declared = declare_definition(self._app, page.name, page.entry.definition)
        if declared.fault is not None:
            emit("schedule", "schedule.faulty", schedule=declared.name, error=declared.fault)
        if declared.fault or page.entry.is_moving:
            self.troubled["faulty"][page.name] = 1
            return None
        return declared

    def _note_trouble(self, page: LedgerEntry) -> None:
        """Record whether a schedule with nothing left to do now has an unsent occurrence, or is held up."""
        entry = page.entry
        if entry.paused_at is not None:
            return
        if entry.picked is not None:
            self.troubled["failing"][page.name] = 1
        elif entry.running is not None:
            skipped = takewhile(lambda handled: handled[1] == "skipped", reversed(entry.recent))
            if count := len(entry.waiting) + len(list(skipped)):
                self.troubled["held up"][page.name] = count

    def _advance_schedules_one_step(
        self, jobs: Iterable[DueSchedule], term: LeaseTerm, next_due_times: NextDueTimes
    ) -> list[DueSchedule]:
        """Perform the next pick, publish or record step of each schedule. Return those with steps remaining."""
        changed: list[tuple[DueSchedule, ScheduleState]] = []
        to_send: list[DueSchedule] = []
        sent: list[DueSchedule] = []
        for job in jobs:
            try:
                step = self._decide_next_action(job, term)
            except Exception as error:
                # A result backend or a custom schedule class can raise anything, and must not stop other schedules.
                step = self._log_error_and_return_retry_time(job.declared, error)
            if isinstance(step, ScheduleState):
                changed.append((job, step))
            elif isinstance(step, float):
                self._note_trouble(job.page)
                next_due_times.append((job.declared, step))
            else:
                (sent if step is PickedOccurrenceAction.SENT else to_send).append(job)
        unfinished = self._write_ledger_entries(changed, term, next_due_times)
        with noting_keys(wire.SCHEDULE_ONCE) as keys:
            sent += self._publish_tasks_of_picked_occurrences(to_send, next_due_times) if to_send else []
        return unfinished + (
            self._record_sent_occurrences_in_ledger(sent, keys, next_due_times) if sent else []
        )

    def _decide_next_action(self, job: DueSchedule, term: LeaseTerm) -> Step:  # noqa: PLR0911 - one for each state of an entry
        declared, ledger_entry = job
        entry, now = ledger_entry.entry, self._clock.wall()
        if declared.slots is None:
            disabled = record_disabled(declared, entry)
            return math.inf if entry == disabled else disabled
        if (changed := apply_changes(declared, entry, now, self._deadline_s)) != entry:
            return changed
        if entry.text == OFF:
            return math.inf
        job = DueSchedule(declared := with_last_run(declared, entry), ledger_entry)
        times = declared.slots
        assert times is not None
        if (rewound := self._rewind_after_fast_clock(job, times, now)) is not None:
            return rewound
        if entry.paused_until is not None and now >= entry.paused_until:
            settled = max(entry.settled, entry.paused_until - declared.offset_s)
            return replace(entry, paused_at=None, paused_until=None, settled=settled)
        if entry.paused_at is not None:
            is_open = entry.waiting or entry.picked is not None
            following = _timestamp_or_infinity(times.next_occurrence_after(now - declared.offset_s))
            return now + _RECHECK_S if is_open else following + declared.offset_s
        if entry.picked is not None:
            return self._next_action_for_picked_occurrence(job, entry.picked, term, now)
        if entry.waiting and self._has_previous_run_ended(declared, entry, now):
            return self._entry_with_picked_occurrence(
                entry, entry.waiting[0], term, waiting=entry.waiting[1:]
            )
        if isinstance(times, ConditionalTimes):
            return self._check_condition(job, times, term, now)
        return self._next_action_for_occurrence(job, times, term, now)

    def _next_action_for_occurrence(
        self, job: DueSchedule, times: ScheduleTimes, term: LeaseTerm, now: float
    ) -> Step:
        declared, ledger_entry = job
        entry = ledger_entry.entry
        occurrence = _timestamp_or_infinity(times.next_occurrence_after(entry.settled))
        if occurrence in entry.skips:
            return replace(entry, settled=occurrence)
        if (due_at := occurrence + declared.offset_s) > now:
            # A skip can be undone until its time.
            due_at = min([occurrence, *future_skips(entry, now - declared.offset_s)]) + declared.offset_s
            return min(due_at, now + _RECHECK_S) if entry.waiting else due_at
        missed = find_last_missed(self._app, declared, entry, now, self._deadline_s)
        if missed is not None:
            count = count_missed_occurrences(times, entry.settled, missed)
            emit(
                "schedule",
                "schedule.missed",
                schedule=ledger_entry.name,
                count=count,
                slot=format_occurrence(missed),
            )
            recent = entry.recent_with(missed, "missed")
            return replace(entry, settled=missed, missed=entry.missed + count, recent=recent)
        if declared.overlap != "allow" and (
            entry.waiting or not self._has_previous_run_ended(declared, entry, now)
        ):
            return _apply_overlap_policy(declared, entry, occurrence)
        return self._entry_with_picked_occurrence(entry, occurrence, term)

    def _check_condition(
        self, job: DueSchedule, times: ConditionalTimes, term: LeaseTerm, now: float
    ) -> Step:
        """Call a schedule's own `is_due` as Celery's beat does: with its last run, and as often as it asks."""
        name, entry = job.page.name, job.page.entry
        checked, check_at = self._next_checks.get(name, (None, 0.0))
        if checked is times.foreign and (wait_s := check_at - self._clock.steady()) > 0:
            return now + wait_s
        if entry.settled > now:
            return entry.settled
        is_due, wait_s = times.check(entry.settled)
        self._next_checks[name] = times.foreign, self._clock.steady() + wait_s
        # Read the clock again. With an earlier time as its last run, the schedule could be due a second time.
        now = self._clock.wall()
        if not is_due:
            return now + wait_s
        return self._entry_with_picked_occurrence(entry, (math.floor(now * 1000) + 1) / 1000, term)

    def _rewind_after_fast_clock(
        self, job: DueSchedule, times: ScheduleTimes, now: float
    ) -> ScheduleState | None:
        """Return the entry moved back to the present, if a leader with a fast clock has left it in the future."""
        entry = job.page.entry
        reached = max(entry.written_at, entry.sent_at or 0.0)
        # A later occurrence is one that an operator has skipped.
        if reached <= now + _CLOCK_TOLERANCE_S or entry.settled > reached + _CLOCK_TOLERANCE_S:
            return None
        # The store tells whether the other clock was fast, or this one is slow.
        if reached <= self._ledger.store_time() + _CLOCK_TOLERANCE_S:
            return None
        following = times.next_occurrence_after(now - job.declared.offset_s)
        if isinstance(times, ConditionalTimes):
            is_only_one = (
                following is not None and (times.next_occurrence_after(following) or math.inf) > reached
            )
            if is_only_one and entry.last_slot is not None:
                return None
        elif following is not None and following == (entry.picked or entry.last_slot):
            return None  # Only the next occurrence was sent early, and it must not be sent twice.
        emit("schedule", "schedule.rewound", schedule=job.page.name, ahead_s=reached - now)
        return replace(
            entry,
            settled=min(entry.settled, now),
            picked=None if entry.picked is None or entry.picked > now else entry.picked,
            picked_at=min(entry.picked_at, now),
            last_run=entry.last_run and min(entry.last_run, now),
            waiting=tuple(occurrence for occurrence in entry.waiting if occurrence <= now),
            sent_at=entry.sent_at and min(entry.sent_at, now),
            running_since=entry.running_since and min(entry.running_since, now),
            rewound_from=max(reached, entry.rewound_from + 1),
        )

    def _has_previous_run_ended(self, declared: DeclaredSchedule, entry: ScheduleState, now: float) -> bool:
        if declared.overlap == "allow" or entry.running is None or entry.running_since is None:
            return True
        return has_task_ended(self._app, entry.running, entry.running_since, now)

    def _entry_with_picked_occurrence(
        self,
        entry: ScheduleState,
        occurrence: float,
        term: LeaseTerm,
        waiting: tuple[float, ...] | None = None,
    ) -> ScheduleState:
        return replace(
            entry,
            picked=occurrence,
            picked_in=term.number,
            picked_at=self._clock.wall(),
            waiting=entry.waiting if waiting is None else waiting,
        )

    def _next_action_for_picked_occurrence(
        self, job: DueSchedule, occurrence: float, term: LeaseTerm, now: float
    ) -> Step:
        """Return the next step for a picked occurrence."""
        declared, ledger_entry = job
        if self._sent_but_unrecorded.get(ledger_entry.name) == occurrence:
            return PickedOccurrenceAction.SENT
        if _is_picked_occurrence_too_late_to_send(declared, ledger_entry.entry, now, self._deadline_s):
            emit(
                "schedule",
                "schedule.missed",
                schedule=ledger_entry.name,
                count=1,
                slot=format_occurrence(occurrence),
            )
            missed = _mark_occurrence_handled(ledger_entry.entry, occurrence, "missed")
            return replace(missed, missed=missed.missed + 1)
        if ledger_entry.entry.picked_in != term.number:
            # A previous leader picked it, and may have sent it.
            task_id, stores_once = (
                self._ledger.task_id(ledger_entry.name, occurrence, ledger_entry.entry.rewound_from),
                self._publisher.capabilities.stores_once,
            )
            if not stores_once and has_stored_result(self._app, task_id):
                return PickedOccurrenceAction.SENT
            return replace(ledger_entry.entry, picked_in=term.number)
        _, retry_at = self._failures.get(ledger_entry.name, (None, 0.0))
        pause_s = retry_at - self._clock.steady()
        return now + pause_s if pause_s > 0 else PickedOccurrenceAction.TO_SEND

    def _write_ledger_entries(
        self,
        changed: Sequence[tuple[DueSchedule, ScheduleState]],
        term: LeaseTerm,
        next_due_times: NextDueTimes,
    ) -> list[DueSchedule]:
        now = self._clock.wall()
        written = self._ledger.write_many(
            [(job.page, replace(entry, written_at=now)) for job, entry in changed], term
        )
        jobs = []
        for (job, _), ledger_entry in zip(changed, written, strict=True):
            self._first_picks.pop(job.page.name, None)
            if ledger_entry is not None:
                if job.page.entry.picked is None and ledger_entry.entry.picked is not None:
                    self._first_picks[ledger_entry.name] = ledger_entry.version
                jobs.append(DueSchedule(job.declared, ledger_entry))
                continue
            # An operator changed the entry, or the term has ended. Check both again.
            next_due_times.append((job.declared, 0.0))
            self._leadership.make_lease_renewal_due_now()
        return jobs

    def _publish_tasks_of_picked_occurrences(
        self, jobs: Sequence[DueSchedule], next_due_times: NextDueTimes
    ) -> list[DueSchedule]:
        """Publish the tasks of picked occurrences, and return the jobs that need no further attempt."""
        calls = []
        for declared, ledger_entry in jobs:
            occurrence = ledger_entry.entry.picked
            assert occurrence is not None
            task_id, idempotency_key = (
                self._ledger.task_id(ledger_entry.name, occurrence, ledger_entry.entry.rewound_from),
                self._ledger.idempotency_key(ledger_entry.name, occurrence, ledger_entry.entry.rewound_from),
            )
            calls.append(ScheduledTask(declared, task_id, occurrence, idempotency_key))
        outcomes = self._publisher.send_many(
            calls, lambda: self._leadership.unexpired_lease_term() is not None
        )
        sent = []
        for job, call, error in zip(jobs, calls, outcomes, strict=True):
            name, occurrence = call.declared.name, call.slot or 0.0
            fields = {"schedule": name, "task": call.declared.task, "slot": format_occurrence(occurrence)}
            reason = f"{type(error).__name__}: {error}"
            if error is not None and not _is_duplicate(call.declared, error):
                self.has_failed_to_publish = True
                self._note_trouble(job.page)
                backoff, _ = self._failures.get(name) or (Backoff(_FIRST_PAUSE_S, _LONGEST_PAUSE_S), 0.0)
                pause_s = backoff.next_delay_s()
                self._failures[name] = backoff, self._clock.steady() + pause_s
                emit("schedule", "schedule.send_failed", **fields, pause_s=pause_s, error=reason)
                next_due_times.append((call.declared, self._clock.wall() + pause_s))
                continue
            self._failures.pop(name, None)
            self._sent_but_unrecorded[name] = occurrence
            sent.append(job)
            if error is None:
                self._refused.pop(name, None)
                late_s = self._clock.wall() - occurrence - call.declared.offset_s
                emit("schedule", "schedule.sent", **fields, task_id=call.task_id, late_s=late_s)
            else:
                self._refused[name] = occurrence
                emit("schedule", "schedule.refused", **fields, error=reason)
        return sent

    def _record_sent_occurrences_in_ledger(
        self, jobs: Sequence[DueSchedule], keys: Sequence[IdempotencyKey], next_due_times: NextDueTimes
    ) -> list[DueSchedule]:
        """Record sent occurrences, even if this beat is no longer the leader, and release the `keys` that it can."""
        unshared = set()
        now, settled, is_retry = self._clock.wall(), [], False
        self._on_sent([job.declared for job in jobs], now)
        while jobs:
            changes = [(job.page, self._ledger_entry_after_send(job, now)) for job in jobs]
            conflicts = []
            for job, ledger_entry in zip(jobs, self._ledger.write_many(changes), strict=True):
                first_pick, picked = self._first_picks.pop(job.page.name, None), job.page.entry
                if ledger_entry is None:
                    conflicts.append(job)
                    continue
                # Another leader would have changed the entry before sending the task.
                if picked.picked is not None and first_pick == job.page.version:
                    unshared.add(
                        self._ledger.idempotency_key(job.page.name, picked.picked, picked.rewound_from)
                    )
                self._sent_but_unrecorded.pop(ledger_entry.name, None)
                if job.declared.is_single:
                    next_due_times.append((job.declared, math.inf))
                elif is_retry:
                    # The conflict may have been an edit, so read the schedule again.
                    next_due_times.append((job.declared, 0.0))
                else:
                    settled.append(DueSchedule(job.declared, ledger_entry))
            reread = self._ledger.read_many([job.page.name for job in conflicts])
            jobs, is_retry = [], True
            for job in conflicts:
                current = reread.get(job.page.name)
                if isinstance(current, LedgerEntry) and current.entry.picked == job.page.entry.picked:
                    jobs.append(DueSchedule(job.declared, current))
                    continue
                # The new leader has settled it.
                self._sent_but_unrecorded.pop(job.page.name, None)
                self._leadership.make_lease_renewal_due_now()
                next_due_times.append((job.declared, 0.0))
        with self._publisher.locked_publisher() as publisher:
            publisher.release_keys([key for key in keys if key.key in unshared])
        return settled

    def _ledger_entry_after_send(self, job: DueSchedule, now: float) -> ScheduleState:
        declared, ledger_entry = job
        occurrence = ledger_entry.entry.picked
        assert occurrence is not None
        task_id = self._ledger.task_id(ledger_entry.name, occurrence, ledger_entry.entry.rewound_from)
        if self._refused.get(ledger_entry.name) == occurrence:
            entry = _mark_occurrence_handled(ledger_entry.entry, occurrence, "skipped")
            entry = replace(entry, skipped=entry.skipped + 1)
        else:
            entry = _mark_occurrence_handled(ledger_entry.entry, occurrence, "sent")
            entry = replace(entry, sent=entry.sent + 1, last_slot=occurrence, sent_at=now, task_id=task_id)
        if declared.is_own:
            # The time that publishing usually takes must not lengthen every interval.
            picked_at = ledger_entry.entry.picked_at
            entry = replace(entry, last_run=picked_at if now - picked_at < SAME_RUN_S else now)
        if declared.is_single:
            return replace(entry, text=OFF)
        return entry if declared.overlap == "allow" else replace(entry, running=task_id, running_since=now)

    def _log_error_and_return_retry_time(self, declared: DeclaredSchedule, error: Exception) -> float:
        reason = str(error) if isinstance(error, CeleriacError) else f"{type(error).__name__}: {error}"
        emit("schedule", "schedule.trouble", schedule=declared.name, error=reason)
        self.troubled["failing"][declared.name] = 1
        return self._clock.wall() + _RECHECK_S


def apply_changes(
    declared: DeclaredSchedule, entry: ScheduleState, now: float, deadline_s: float
) -> ScheduleState:
    """Return the state that beat continues from, which differs from `entry` if the schedule is new or has changed."""
    if declared.slots is None:
        return entry
    since = now - declared.offset_s
    if entry.text in (OFF, declared.slots.text) or not (skips := future_skips(entry, since)):
        return _apply_times(declared, entry, now, deadline_s)
    changed = _apply_times(declared, remove_skips(entry, since), now, deadline_s)
    return restore_skips(changed, skips, with_last_run(declared, changed).slots or declared.slots, since)


def _apply_times(
    declared: DeclaredSchedule, entry: ScheduleState, now: float, deadline_s: float
) -> ScheduleState:
    assert declared.slots is not None
    if declared.is_own:
        return reconcile(declared, entry, now, deadline_s)
    if entry.text == declared.slots.text:
        return entry
    # Its past occurrences do not count as missed.
    return replace(entry, text=declared.slots.text, settled=max(entry.settled, now), waiting=())


def find_last_missed(
    app: Celery, declared: DeclaredSchedule, entry: ScheduleState, now: float, deadline_s: float
) -> float | None:
    """Return the latest due occurrence that beat will not send, or None."""
    times = declared.slots
    assert times is not None
    if declared.is_own:
        return last_missed_own_occurrence(times, entry.settled, now, app.conf.beat_cron_starting_deadline)
    return last_missed_occurrence(
        times, declared.catch_up, entry.settled, now - declared.offset_s, deadline_s
    )


def format_occurrence(occurrence: float) -> str:
    """Format an occurrence as an ISO time in UTC."""
    return datetime.fromtimestamp(occurrence, UTC).isoformat(
        timespec="milliseconds" if occurrence % 1 else "seconds"
    )


def _is_duplicate(declared: DeclaredSchedule, error: Exception) -> bool:
    """Return whether the application has refused a call as a duplicate. Any other error may be temporary."""
    return declared.is_own and any(kind.__name__ in _DUPLICATE_ERRORS for kind in type(error).__mro__)


def _apply_overlap_policy(
    declared: DeclaredSchedule, entry: ScheduleState, occurrence: float
) -> ScheduleState:
    """Skip or queue an occurrence that is due while the previous run is unfinished. Return the new state."""
    if declared.overlap == "queue" and len(entry.waiting) < MAX_QUEUED_OCCURRENCES:
        return replace(entry, settled=occurrence, waiting=(*entry.waiting, occurrence))
    reason = (
        f"the run of {entry.running} has not ended"
        if declared.overlap == "skip"
        else f"{MAX_QUEUED_OCCURRENCES} occurrences are already queued"
    )
    emit(
        "schedule", "schedule.skipped", schedule=declared.name, slot=format_occurrence(occurrence), why=reason
    )
    recent = entry.recent_with(occurrence, "skipped")
    return replace(entry, settled=occurrence, skipped=entry.skipped + 1, recent=recent)


def _mark_occurrence_handled(entry: ScheduleState, occurrence: float, outcome: str) -> ScheduleState:
    # A queued occurrence is already settled, and later occurrences may be too.
    settled, recent = max(entry.settled, occurrence), entry.recent_with(occurrence, outcome)
    return replace(entry, picked=None, picked_at=0.0, settled=settled, recent=recent)


def _timestamp_or_infinity(occurrence: float | None) -> float:
    return math.inf if occurrence is None else occurrence


def _is_picked_occurrence_too_late_to_send(
    declared: DeclaredSchedule, entry: ScheduleState, now: float, deadline_s: float
) -> bool:
    """Return whether a picked occurrence has been unsent for so long that it counts as missed."""
    times, catch_up = declared.slots, declared.catch_up
    assert times is not None
    if catch_up == "all" or entry.picked is None or now - entry.picked_at <= deadline_s:
        return False
    return (
        catch_up == "none"
        or times.latest_occurrence_in_range(now - declared.offset_s, max(entry.settled, entry.picked))
        is not None
    )
