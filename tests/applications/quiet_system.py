"""A seeded small system on a simulated clock, which answers the readings of the doctor's rules.

It has mail by day, reminders with a countdown, a schedule, a nightly batch, exports in a pool that scales to zero, and
deploys. The rules, the detector, the joining of findings and the tracker of incidents are the real ones.
"""

import heapq
import math
import random
from bisect import bisect_right
from collections import defaultdict
from datetime import timedelta
from types import SimpleNamespace
from typing import NamedTuple

from celeriac.control.broker import _build_queue_report
from celeriac.doctor import DoctorReport, select_rules
from celeriac.doctor.detection.changes import explain_changes
from celeriac.doctor.examination import _with_defaults
from celeriac.doctor.incidents import join_findings
from celeriac.doctor.notifying.tracking import IncidentTracker
from celeriac.doctor.readings.stuck_tasks import StuckTask, usual_run_time
from celeriac.doctor.readings.workers import WorkerReadings
from celeriac.observe.vitals import LongRun, Vitals
from celeriac.pending import PendingCount, PendingCounts, PendingTask
from celeriac.plan import Plan, Pool, Queue, Replicas
from celeriac.plan.tables.observing import Alerts
from celeriac.records.activity import Activity, ActivityRow
from celeriac.runtime import System
from celeriac.schedule.scheduler import CELERIAC_SCHEDULER
from celeriac.transports.admin import ConsumerState, QueueState

HOUR, DAY, WEEK = 3600, 86_400, 604_800
RULES = select_rules(
    ["nothing-runs", "queue-unread", "queue-late", "task-stuck", "beat-none", "schedule-late", "task-changed"]
)
POOLS = {"default": "web", "exports": "exports"}
#: The processes that each kind of stall stops. In a "hang", calls take every slot of the pool "web".
STALLS = {
    "hang": (),
    "worker": ("web",),
    "beat": ("beat",),
    "autoscaler": ("exports",),
    "host": ("web", "exports", "beat", "recorder"),
}
STALL_S = 3 * HOUR


class Call(NamedTuple):
    ready_at: float
    sent_at: float
    task: str
    queue: str
    run_s: float
    started_at: float = 0.0

    @property
    def ended_at(self):
        return self.started_at + self.run_s


def reading(value):
    return SimpleNamespace(result=lambda: value)


class QuietSystem:
    """`stalls` has the start of each kind of stall."""

    def __init__(self, seed, stalls, monkeypatch):
        self._chance = chance = random.Random(seed)
        self.now, self._stalls, self._slots = 0.0, stalls, 1 + seed % 2
        self.plan = Plan(
            name="shop",
            queues={"default": Queue(), "exports": Queue(max_wait=timedelta(hours=2) if seed % 3 else None)},
            pools={
                "web": Pool(queues=("default",), concurrency=self._slots),
                "exports": Pool(queues=("exports",), concurrency=2, replicas=Replicas(min=0, max=1)),
            },
            alerts=Alerts(notify=("http://127.0.0.1:1/",)),
        )
        self._every_s = chance.choice([900, 1800, HOUR])
        self._deploys = sorted(day * DAY + chance.uniform(9, 17) * HOUR for day in range(5) for _ in range(2))
        self._down = defaultdict(list)
        for at in self._deploys:
            self._down["web"].append((at, at + chance.uniform(5, 28)))
            self._down["beat"].append((at, at + chance.uniform(5, 28)))
        for kind, at in stalls.items():
            for process in STALLS[kind]:
                self._down[process].append((at, at + STALL_S))
        self._scaled_up = []
        sent = sorted(self._send())
        self._calls = sorted(
            [*self._run([it for it in sent if it.queue == "default"], self._slots), *self._run_exports(sent)],
            key=lambda call: call.sent_at,
        )
        self._position, self._unfinished, self._run_times = 0, [], defaultdict(list)
        self._cells, self._active, self._changes = defaultdict(Activity), defaultdict(set), []
        self._ends = []
        history = SimpleNamespace(find=lambda *_: [], key_digests=lambda _: {}, close=lambda: None)
        monkeypatch.setattr("celeriac.doctor.detection.changes.RunStore", lambda *_: history)
        monkeypatch.setattr("celeriac.doctor.detection.changes.StatsStore", lambda *_: self)

    def _send(self):
        chance = self._chance
        size, gap_s = chance.choice([150, 600, 1500]), chance.choice([0.001, 0.5, 1.2])
        for day in range(0, WEEK, DAY):
            for _ in range(chance.randint(10, 40)):
                at = day + chance.uniform(8, 18) * HOUR
                yield Call(at, at, "mail", "default", chance.lognormvariate(-1, 0.7))
            for _ in range(4):
                at = day + chance.uniform(8, 18) * HOUR
                yield Call(at + chance.uniform(1, 20) * HOUR, at, "remind", "default", 0.3)
            for number in range(chance.randint(2, 5)):
                at = day + (8 + 2 * number + chance.random()) * HOUR
                run_s = chance.choice([2, 2, 3, 110, 600, 1500]) * chance.uniform(0.5, 1.5)
                yield Call(at + chance.choice([0, 0, DAY]), at, "export", "exports", run_s)
            start, run_s = day + chance.uniform(1, 3) * HOUR, chance.uniform(0.2, 1.5)
            for number in range(size):
                at = start + number * gap_s
                yield Call(at, at, "import_row", "default", run_s * chance.lognormvariate(0, 0.3))
        for slot in range(self._every_s, WEEK, self._every_s):
            at = self._next_up("beat", slot)
            yield Call(at, at, "sync", "default", chance.lognormvariate(1, 0.5))
        if at := self._stalls.get("autoscaler"):
            yield Call(at, at, "export", "exports", 2)
        if at := self._stalls.get("hang"):
            yield from [Call(at, at, "backfill", "default", STALL_S)] * self._slots

    def _next_up(self, process, at):
        for start, end in sorted(self._down[process]):
            at = end if start <= at < end else at
        return at

    def _is_up(self, process):
        return not any(start <= self.now < end for start, end in self._down[process])

    def _run(self, calls, slots):
        free = [0.0] * slots
        for call in calls:
            started_at = self._next_up(POOLS[call.queue], max(call.ready_at, free[0]))
            heapq.heapreplace(free, started_at + call.run_s)
            yield call._replace(started_at=started_at)

    def _run_exports(self, sent):
        """Start a worker for the first due call, and stop it when it has been idle for five minutes."""
        free, up_at, idle_at = [0.0, 0.0], 0.0, -math.inf
        for call in (it for it in sent if it.queue == "exports"):
            if call.ready_at > idle_at:
                up_at = self._next_up("exports", call.ready_at + self._chance.uniform(20, 200))
            started_at = self._next_up("exports", max(call.ready_at, up_at, free[0]))
            heapq.heapreplace(free, started_at + call.run_s)
            idle_at = max(free) + 300
            self._scaled_up.append((up_at, idle_at))
            yield call._replace(started_at=started_at)

    def watch(self, detect_every_s):
        """Run the notifier's checks for a week, and return the records of its incidents.

        The detector is slow, so each of its results is kept for `detect_every_s`. A false finding then lasts long
        enough to be announced. Checks are left out while nothing waits, runs or has been found.
        """
        tracker, calm = IncidentTracker(System(self.plan)), 0
        for self.now in range(0, WEEK, 30):
            self._advance()
            is_busy = len(self._ends) - bisect_right(self._ends, self.now - 2400) > 50
            if self.now % (detect_every_s if is_busy else 12 * detect_every_s) == 0 or (
                self._changes and self.now % detect_every_s == 0
            ):
                self._changes = explain_changes(self.plan, self._activity(), self.now)
            is_due = any(call.ready_at <= self.now for call in self._unfinished)
            is_idle = not (is_due or self._changes) and self._is_up("web") and self._is_up("beat")
            calm = calm + 1 if is_idle and all(it.ended_at for it in tracker.records.values()) else 0
            if calm < 4 or calm % 120 == 0:
                tracker.update(self._examine(), [], self.now)
        return list(tracker.records.values())

    def _advance(self):
        while self._position < len(self._calls) and self._calls[self._position].sent_at <= self.now:
            self._unfinished.append(self._calls[self._position])
            self._position += 1
        for call in sorted(
            (it for it in self._unfinished if it.ended_at <= self.now), key=Call.ended_at.fget
        ):
            release = f"v{bisect_right(self._deploys, call.started_at)}"
            self._cells[call.sent_at // 10 * 10, call.task, call.queue, "", ""].sent += 1
            for key in ((call.task, call.queue, "", release), ("", "", f"{POOLS[call.queue]}-1@a", "")):
                self._cells[call.started_at // 10 * 10, *key].started += 1
                ended = self._cells[call.ended_at // 10 * 10, *key]
                ended.succeeded += 1
                ended.add_times(call.run_s, call.started_at - call.ready_at)
            self._ends.append(call.ended_at)
            self._run_times[call.task].append(call.run_s)
            self._active[call.task].add(call.ended_at // 900 * 900)
        self._unfinished = [it for it in self._unfinished if it.ended_at > self.now]

    def _activity(self):
        border, rows = math.ceil((self.now - 890) / 60) * 60, []
        for key in sorted(self._cells):
            at, step = int(key[0]), 60 if key[0] < border else 10
            if at < self.now - 3 * HOUR:
                del self._cells[key]
            else:
                rows.append(ActivityRow(step, at - at % step, *key[1:], self._cells[key]))
        return rows

    def peak_queue_depths(self, period):
        return [at for at in period.interval_start_times(self.now) if at >= -DAY]

    def stats_by_task(self, _period, task):
        return [SimpleNamespace(at=at) for at in self._active[task]]

    def close(self):
        pass

    def _examine(self):
        snapshot = self._snapshot()
        findings = [_with_defaults(self.plan, it, rule) for rule in RULES for it in rule.judge(snapshot)]
        incidents = join_findings(self.plan, findings, {})
        return DoctorReport(findings=tuple(findings), incidents=incidents, unjudged=(), judged=0, took_s=0)

    def _snapshot(self):
        now, queues, sample, consumers, vitals, stuck = self.now, [], [], [], {}, []
        for queue, pool in POOLS.items():
            calls = [it for it in self._unfinished if it.queue == queue]
            running = [it for it in calls if it.started_at <= now]
            waiting = [it for it in calls if it.ready_at <= now < it.started_at]
            is_wanted = pool == "web" or any(start <= now < end for start, end in self._scaled_up)
            worker, is_up = f"{pool}-1@a", is_wanted and self._is_up(pool)
            queues.append(self._report(queue, len(calls) - len(running), waiting, int(is_up)))
            sample += [
                PendingTask(
                    id="",
                    task=it.task,
                    queue=queue,
                    state="ready",
                    store="",
                    sent_at=it.sent_at,
                    ready_at=it.ready_at,
                )
                for it in waiting[:20]
            ]
            if is_up:
                held = len(running)
                consumers.append(
                    ConsumerState(
                        id="", name=worker, host="a", pid=1, queues=(queue,), unacked=held, running=held
                    )
                )
                runs = [
                    LongRun(it.task, "id", now - it.started_at) for it in running if now - it.started_at >= 5
                ]
                vitals[worker] = Vitals(at=now, running=tuple(runs), slots=self.plan.pools[pool].concurrency)
                stuck += [StuckTask(it, worker, self._usual(it.task)) for it in runs if it.running_s > 30]
        stopped_at = next((start for start, end in self._down["beat"] if start <= now < end), None)
        slot = math.inf if stopped_at is None else math.ceil(stopped_at / self._every_s) * self._every_s
        schedule = SimpleNamespace(
            name="sync",
            task="sync",
            state="active",
            source="plan",
            fault=None,
            due_slot=slot if slot <= now else None,
        )
        return SimpleNamespace(
            plan=self.plan,
            now=now,
            app=reading(SimpleNamespace(conf=SimpleNamespace(beat_scheduler=CELERIAC_SCHEDULER))),
            beats=reading([]),
            deaths=reading([]),
            queues=reading(queues),
            waiting_tasks=reading(sample),
            live_consumers=lambda: consumers,
            is_any_process_running=lambda: bool(consumers) or self._is_up("recorder"),
            coordination=reading(SimpleNamespace(holder="elsewhere:1:a") if stopped_at is None else None),
            workers=reading(WorkerReadings(vitals, {})),
            stuck=reading([it for it in stuck if it.is_overdue]),
            changes=reading(self._changes),
            declared=reading([schedule]),
            schedules=reading([schedule]),
            registered=reading({}),
            pulses=reading([]),
            up=reading(None),
        )

    def _report(self, queue, unstarted, waiting, consumers):
        """Like a broker, keep a due task among the delayed ones, and give it no age."""
        ready = [it for it in waiting if it.ready_at == it.sent_at]
        age_s = self.now - ready[0].sent_at if ready else None
        state = QueueState(
            name=queue,
            ready=len(ready),
            delayed=unstarted - len(ready),
            oldest_age_s=age_s,
            consumers=consumers,
        )
        counts = [
            PendingCount(queue=queue, state="ready", count=state.ready),
            PendingCount(queue=queue, state="scheduled", count=state.delayed, due=len(waiting) - len(ready)),
        ]
        return _build_queue_report(self.plan, state, PendingCounts({"broker": counts}), 0, None)

    def _usual(self, task):
        times = sorted(self._run_times[task]) or [0]
        run = SimpleNamespace(percentile=lambda percent: times[len(times) * percent // 100])
        return usual_run_time(
            SimpleNamespace(run=run, succeeded=len(self._run_times[task]), longest_success_s=times[-1])
        )
