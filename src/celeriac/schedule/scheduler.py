"""Celeriac's beat scheduler, which uses leader election to send each occurrence once.

All of its state is in the coordination store, so it needs no schedule file or pid file. Celery's own command can
use it through `beat_scheduler` or `celery beat -S celeriac`.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Sequence
from heapq import heappop, heappush
from itertools import islice
from typing import Any

from celery.beat import ScheduleEntry
from celery.utils.imports import load_extension_class_names, symbol_by_name

from celeriac.clock import SYSTEM, Clock
from celeriac.coordination import Coordination, LeaseTerm, open_coordination
from celeriac.errors import CeleriacError, CoordinationError
from celeriac.events import emit
from celeriac.plan import Plan
from celeriac.schedule.dispatch import AT_ONCE, ScheduleDispatcher
from celeriac.schedule.leadership import LeaderElection
from celeriac.schedule.ledger import ScheduleLedger
from celeriac.schedule.planned import CustomScheduleTimes, PlannedSchedule
from celeriac.schedule.reading import ScheduleEntryLoader, ScheduleReader, plan_of
from celeriac.schedule.sending import SchedulePublisher
from celeriac.schedule.slots import DeclaredSchedule

#: The number of schedules to read in one tick.
_READ_BATCH_SIZE = 500
#: How often to query a custom schedule object, whose answer can change.
_CUSTOM_RECHECK_S = 5.0


class ScheduleQueue:
    """The leader's schedules, ordered by when they are next due."""

    def __init__(self, reader: ScheduleReader, clock: Clock = SYSTEM) -> None:
        self._reader = reader
        self._clock = clock
        self._held: dict[str, DeclaredSchedule] = {}
        self._reading: Iterator[DeclaredSchedule] | None = reader.read()
        self._seen: set[str] = set()
        self._moments: list[float] = []
        self._waiting: dict[float, list[DeclaredSchedule]] = {}

    @property
    def next_due_at(self) -> float:
        """When work is next due, in epoch seconds. 0 means immediately, and infinity means never."""
        return 0.0 if self._reading is not None else self._moments[0] if self._moments else math.inf

    def refresh(self) -> None:
        """Read the next batch of added, changed or removed schedules."""
        if self._reading is None:
            if not self._reader.is_outdated():
                return
            self._reading, self._seen = self._reader.read(), set()
        batch = list(islice(self._reading, _READ_BATCH_SIZE))
        for declared in batch:
            self._seen.add(declared.name)
            if not _is_new_or_changed(declared, self._held.get(declared.name)):
                continue
            self._held[declared.name] = declared
            if declared.fault is None:
                self._add_schedule(declared, 0.0)
            else:
                emit("schedule", "schedule.faulty", schedule=declared.name, error=declared.fault)
        if len(batch) < _READ_BATCH_SIZE:
            if self._reader.is_whole:
                for name in self._held.keys() - self._seen:
                    del self._held[name]
            self._reading, self._seen = None, set()

    def pop_due(self, limit: int) -> list[DeclaredSchedule]:
        """Remove and return up to `limit` due schedules, the most overdue first."""
        now, taken = self._clock.wall(), list[DeclaredSchedule]()
        while self._moments and self._moments[0] <= now and len(taken) < limit:
            waiting = self._waiting[self._moments[0]]
            remaining = limit - len(taken)
            # Skip the old versions of schedules that were changed or removed.
            taken += [item for item in waiting[:remaining] if self._held.get(item.name) is item]
            del waiting[:remaining]
            if not waiting:
                del self._waiting[heappop(self._moments)]
        return taken

    def requeue_schedules(self, later: Iterable[tuple[DeclaredSchedule, float]]) -> None:
        """Add schedules again, each with the time at which it is next due."""
        for declared, moment in later:
            if isinstance(declared.slots, CustomScheduleTimes):
                self._add_schedule(declared, min(moment, self._clock.wall() + _CUSTOM_RECHECK_S))
            elif moment < math.inf:
                self._add_schedule(declared, moment)

    def _add_schedule(self, declared: DeclaredSchedule, moment: float) -> None:
        waiting = self._waiting.get(moment)
        if waiting is None:
            waiting = self._waiting[moment] = []
            heappush(self._moments, moment)
        waiting.append(declared)


def _is_new_or_changed(declared: DeclaredSchedule, held: DeclaredSchedule | None) -> bool:
    # Only `since` changes when a one-off schedule is enabled again.
    return held is None or declared != held or (declared.is_single and declared.since != held.since)


#: Short, so that a shutdown, an edit or a clock change is noticed quickly.
_LONGEST_SLEEP_S = 0.25
_STORE_RETRY_S = 1.0
#: A smaller backward step of the clock is treated as normal drift correction.
_SET_BACK_S = 1.0

OURS = "celeriac.schedule.scheduler:Scheduler"
#: The schedulers that Celeriac's scheduler replaces.
_REPLACED = ("celery.beat:PersistentScheduler", "django_celery_beat.schedulers:DatabaseScheduler", "django")


def scheduler_class(app: Any) -> str:
    """Return the import path of the scheduler to use: Celeriac's, unless the app has one that it cannot replace."""
    chosen = str(app.conf.beat_scheduler)
    if ":".join(chosen.replace(":", ".").rsplit(".", 1)) in (OURS, *_REPLACED):
        return OURS
    emit("schedule", "schedule.other_scheduler", scheduler=chosen)
    return chosen


def remove_unsupported_schedules(app: Any, scheduler: str) -> None:
    """Remove the plan's schedules that another scheduler class cannot represent.

    A scheduler with its own entry class supports only Celery's schedule types, in the app's time zone.
    """
    classes = dict(load_extension_class_names("celery.beat_schedulers"))
    if symbol_by_name(scheduler, aliases=classes).Entry is ScheduleEntry:
        return
    supported = {}
    for name, entry in app.conf.beat_schedule.items():
        clock: Any = entry["schedule"]
        key = None
        if isinstance(clock, PlannedSchedule):
            is_elsewhere = clock.planned.cron and clock.planned.timezone != str(app.timezone)
            key = "at" if clock.planned.at else "timezone" if is_elsewhere else None
        if key is None:
            supported[name] = entry
        else:
            emit("schedule", "schedule.left_out", schedule=name, scheduler=scheduler, key=key)
    app.conf.beat_schedule = supported


def is_celeriac_scheduler(scheduler: str) -> bool:
    """Return whether the value of `celery beat -S` names Celeriac's scheduler."""
    return scheduler == "celeriac" or ":".join(scheduler.replace(":", ".").rsplit(".", 1)) == OURS


class Scheduler(ScheduleEntryLoader):
    """A Celery beat scheduler that sends tasks only while it holds the lease."""

    Entry = ScheduleEntry

    def __init__(
        self, app: Any, *args: Any, lazy: bool = False, clock: Clock = SYSTEM, **kwargs: Any
    ) -> None:
        """Create the scheduler. With `lazy`, which Celery uses for its banner, no connection is opened."""
        self._clock = clock
        self._store: Coordination | None = None
        self._in_tick = False
        self._led: int | None = None
        self._agenda: ScheduleQueue | None = None
        self._last_tick_at = 0.0
        super().__init__(app, lazy=lazy, **kwargs)
        # Celery's default of five minutes would delay shutdown.
        self.max_interval = _LONGEST_SLEEP_S  # type: ignore[assignment] # Celery infers int from its default
        if not lazy:
            self._set_up_store_and_election(plan_of(app))

    def _set_up_store_and_election(self, plan: Plan) -> None:
        self._store = open_coordination(plan.coordination, plan.folder)
        self._publisher = SchedulePublisher(self.app)
        self._reader = ScheduleReader(self.app, self)
        self._leadership = LeaderElection(self._store, plan.name, plan.beat.lease, self._clock)
        self._dispatcher = ScheduleDispatcher(
            self.app,
            ScheduleLedger(self._store, plan.name),
            self._publisher,
            self._leadership,
            plan.beat.deadline.total_seconds(),
            self._on_sent,
            self._clock,
        )

    @property
    def info(self) -> str:
        plan = plan_of(self.app)
        return f"    . lease -> {plan.name}/beat, {plan.beat.lease.total_seconds():g}s"

    def tick(self, *_: Any, **__: Any) -> float:
        """Send the due tasks if this process is the leader. Return how many seconds to sleep."""
        self._in_tick = True
        try:
            return min(self._send_due_tasks_if_leader(), _LONGEST_SLEEP_S)
        finally:
            self._in_tick = False

    def _send_due_tasks_if_leader(self) -> float:
        term = self._leadership.acquire_or_renew_lease()
        if term is None:
            self._agenda = None
            return self._leadership.seconds_until_next_attempt
        agenda = self._schedule_queue_for_term(term)
        agenda.refresh()
        due = agenda.pop_due(AT_ONCE)
        if due:
            agenda.requeue_schedules(self._process_due_schedules(due))
        return max(
            0.0, min(agenda.next_due_at - self._clock.wall(), self._leadership.seconds_until_next_attempt)
        )

    def _schedule_queue_for_term(self, term: LeaseTerm) -> ScheduleQueue:
        """Return the schedule queue. Rebuild it after a new leader election, or if the clock was set back."""
        now, before = self._clock.wall(), self._last_tick_at
        self._last_tick_at = now
        if self._agenda is None or term.number != self._led or now < before - _SET_BACK_S:
            self._led = term.number
            self._dispatcher.on_became_leader()
            self._agenda = ScheduleQueue(self._reader, self._clock)
        return self._agenda

    def _process_due_schedules(
        self, due: Sequence[DeclaredSchedule]
    ) -> Iterable[tuple[DeclaredSchedule, float]]:
        try:
            return self._dispatcher.process_due(due)
        except CoordinationError as error:
            emit("schedule", "schedule.store_unavailable", error=error.message)
            return [(declared, self._clock.wall() + _STORE_RETRY_S) for declared in due]

    def _on_sent(self, sent: Sequence[DeclaredSchedule], at: float) -> None:
        rows = [declared.name for declared in sent if declared.source == "django"]
        if rows and self._reader.tables is not None:
            self._reader.tables.record_sent(rows, at)
        for declared in sent:
            entry = self.data.get(declared.name)
            if entry is not None and declared.source != "django":
                # Celeriac does not use the entry's `last_run_at`, but application code may.
                self.data[declared.name] = next(entry)

    def close(self) -> None:
        # Celery's signal handler calls this in the middle of a tick, which may hold the store's lock. It raises
        # SystemExit next, and comes back when the tick has unwound.
        if self._in_tick:
            return
        store, self._store = self._store, None
        if store is not None:
            try:
                self._leadership.resign()
            except CeleriacError as error:
                emit("schedule", "schedule.store_unavailable", error=error.message)
            self._publisher.close()
            store.close()
        super().close()


# The name of earlier releases.
is_ours = is_celeriac_scheduler
