"""What a leader does about one schedule: on a real store and a real broker, by a clock that the test moves."""

import math
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from celery.schedules import BaseSchedule, crontab, schedule
from msgspec.structs import replace

import celeriac
from celeriac.coordination import ABSENT
from celeriac.coordination.sql.store import SqlCoordination
from celeriac.errors import CoordinationUnavailable
from celeriac.plan import Beat, Plan, Pool, Queue, Schedule
from celeriac.schedule.dispatch import MAX_QUEUED_OCCURRENCES, ScheduleDispatcher
from celeriac.schedule.leadership import LeaderElection
from celeriac.schedule.ledger import LedgerEntry, ScheduleLedger, ScheduleState
from celeriac.schedule.planned import times_from_celery_schedule, times_from_plan_schedule
from celeriac.schedule.sending import SchedulePublisher
from celeriac.schedule.slots import DeclaredSchedule
from celeriac.system.clock import Clock
from support.messages import take_all

START = datetime(2026, 5, 4, 12, 0, 0, tzinfo=UTC).timestamp()
LEASE = timedelta(seconds=10)
DEADLINE_S = 60.0


class Time:
    """Both clocks of one machine, moved by hand."""

    def __init__(self) -> None:
        self.now = START
        self.clock = Clock(wall=lambda: self.now, steady=lambda: self.now - START + 1000)

    def to(self, after_start_s: float) -> None:
        self.now = START + after_start_s


class Leader:
    """One beat's share: it asks for the lease and attends to one schedule."""

    def __init__(self, bench: Bench) -> None:
        self.store = SqlCoordination(bench.state, clock=bench.time.clock)
        self.ledger = ScheduleLedger(self.store, "shop")
        self.leadership = LeaderElection(self.store, "shop", LEASE, bench.time.clock)
        self.sender = SchedulePublisher(bench.app)
        self.noted: list[tuple[str, float]] = []
        self.dispatcher = ScheduleDispatcher(
            bench.app,
            self.ledger,
            self.sender,
            self.leadership,
            DEADLINE_S,
            lambda sent, at: self.noted.extend((declared.name, at) for declared in sent),
            bench.time.clock,
        )

    def lead(self) -> None:
        """Renew the term or, where the test's clock has jumped past it, begin another, as a beat's ticks do."""
        before = self.leadership.acquire_or_renew_lease()
        self.leadership.make_lease_renewal_due_now()
        term = self.leadership.acquire_or_renew_lease()
        assert term is not None, "somebody else leads"
        if before is None:
            self.dispatcher.reset_publish_backoff()

    def process_due(self, declared: DeclaredSchedule) -> float:
        """Attend until nothing is due; give how long it will be so."""
        self.lead()
        for _ in range(100):
            ((_, moment),) = self.dispatcher.dispatch_due_schedules([declared])
            if moment > self.dispatcher._clock.wall():
                return round(moment - self.dispatcher._clock.wall(), 6)
        return 0.0

    def entry(self, name: str = "s") -> ScheduleState:
        page = self.ledger.read(name)
        assert page is not None
        return page.entry

    def close(self) -> None:
        self.sender.close()
        self.store.close()


class Bench:
    """An app, a broker, a store, and any number of leaders after each other."""

    def __init__(self, folder: Path) -> None:
        self.time = Time()
        self.state = f"sqlite:///{folder / 'state.db'}"
        plan = Plan(
            name="shop",
            broker=f"sqlite:///{folder / 'broker.db'}",
            results=f"sqlite:///{folder / 'results.db'}",
            state=self.state,
            queues={"default": Queue()},
            pools={"web": Pool(queues=("default",))},
            beat=Beat(lease=LEASE),
            folder=folder,
        )
        self.app = celeriac.create_app(plan)

        @self.app.task(name="shop.report", ignore_result=True, shared=False)
        def report() -> None: ...

        self.is_refusing = False
        self.app.conf.task_routes.insert(0, self._refuse)
        self._leaders: list[Leader] = []

    def _refuse(self, *_: Any, **__: Any) -> None:
        """Let every publish fail, as where the broker is gone."""
        if self.is_refusing:
            raise ConnectionRefusedError("no broker")

    def leader(self) -> Leader:
        self._leaders.append(Leader(self))
        return self._leaders[-1]

    def lose(self, leader: Leader) -> Leader:
        """Let a leader fall silent for the length of its lease, and another take over."""
        self.time.now += LEASE.total_seconds() + 1
        return self.leader()

    def sent(self) -> list[float]:
        """The slots whose tasks have reached the broker since last asked, in seconds after the start."""
        return [round(slot - START, 3) for slot, _ in self.taken()]

    def taken(self) -> list[tuple[float, str]]:
        taken = [message.headers for message in take_all(self.app, "default")]
        assert {each["celeriac-schedule"] for each in taken} <= {"s"}
        return [(each["celeriac-slot"], each["id"]) for each in taken]

    def end(self, task_id: str | None) -> None:
        self.app.backend.store_result(task_id, None, "SUCCESS")

    def close(self) -> None:
        for leader in self._leaders:
            leader.close()
        self.app.close()


@pytest.fixture
def bench(tmp_path: Path) -> Iterator[Bench]:
    made = Bench(tmp_path)
    yield made
    made.close()


def every(seconds: float, **others: Any) -> DeclaredSchedule:
    slots = times_from_plan_schedule(Schedule(task="shop.report", every=timedelta(seconds=seconds)))
    return DeclaredSchedule(name="s", task="shop.report", slots=slots, source="plan", **others)


def test_slots_count_from_when_a_schedule_is_first_seen(bench: Bench) -> None:
    leader = bench.leader()
    assert leader.process_due(every(20)) == 20
    assert bench.sent() == []
    bench.time.to(19.9)
    leader.process_due(every(20))
    assert bench.sent() == []


def test_a_slot_is_sent_once_under_an_id_of_its_own(bench: Bench) -> None:
    leader = bench.leader()
    leader.process_due(every(20))
    bench.time.to(20.5)
    assert leader.process_due(every(20)) == 19.5
    leader.process_due(every(20))
    slot = START + 20
    assert bench.taken() == [(slot, leader.ledger.task_id("s", slot))]
    assert leader.noted == [("s", START + 20.5)]
    entry = leader.entry()
    assert (entry.sent, entry.last_slot, entry.settled, entry.picked) == (1, slot, slot, None)


def test_ids_differ_between_projects_schedules_and_slots(bench: Bench) -> None:
    store = bench.leader().store
    ids = {
        ScheduleLedger(store, project).task_id(name, slot)
        for project in ("shop", "bank")
        for name in ("a", "b")
        for slot in (START, START + 0.2)
    }
    assert len(ids) == 8


def test_next_leader_sends_occurrences_that_became_due_in_between(bench: Bench) -> None:
    first = bench.leader()
    first.process_due(every(3))
    bench.time.to(3)
    first.process_due(every(3))
    second = bench.lose(first)
    second.process_due(every(3))
    assert bench.sent() == [3, 6, 9, 12]


def test_leader_with_an_uncertain_lease_sends_nothing(bench: Bench) -> None:
    leader = bench.leader()
    leader.process_due(every(3))
    bench.time.to(8.5)  # past four fifths of the lease: the store would still count it, we do not
    assert leader.dispatcher.dispatch_due_schedules([every(3)]) == [(every(3), 0.0)]
    assert bench.sent() == []


def test_a_frozen_leader_that_wakes_can_neither_send_nor_write(bench: Bench) -> None:
    old = bench.leader()
    old.process_due(every(3))
    page = old.ledger.read("s")
    term = old.leadership.unexpired_lease_term()
    new = bench.lose(old)
    new.process_due(every(3))
    assert len(bench.sent()) == 3
    assert old.leadership.acquire_or_renew_lease() is None
    assert page is not None
    assert old.ledger.write(page, page.entry, term) is None
    # Not even where nobody has written since.
    fresh = new.ledger.read("s")
    assert fresh is not None
    assert old.ledger.write(fresh, fresh.entry, term) is None


@pytest.mark.parametrize(
    ("catch_up", "expected", "missed"),
    [
        # Away for 1000 s, slots each 30 s: those of the last 60 s are in time, the others missed.
        ("none", [960, 990], 31),
        ("last", [960, 990], 31),
        ("all", list(range(30, 1000, 30)), 0),
    ],
)
def test_frequent_slots_missed_while_nothing_ran(
    bench: Bench, catch_up: Any, expected: list[int], missed: int
) -> None:
    declared = every(30, catch_up=catch_up)
    bench.leader().process_due(declared)
    bench.time.to(1000)
    leader = bench.leader()
    leader.process_due(declared)
    assert bench.sent() == expected
    assert leader.entry().missed == missed


@pytest.mark.parametrize(
    ("catch_up", "expected", "missed"), [("none", [], 3), ("last", [900], 2), ("all", [300, 600, 900], 0)]
)
def test_rare_slots_missed_while_nothing_ran(
    bench: Bench, catch_up: Any, expected: list[int], missed: int
) -> None:
    declared = every(300, catch_up=catch_up)
    bench.leader().process_due(declared)
    bench.time.to(1000)
    leader = bench.leader()
    leader.process_due(declared)
    assert bench.sent() == expected
    assert leader.entry().missed == missed
    leader.process_due(declared)
    assert bench.sent() == []


def test_a_failed_publish_is_tried_again_within_the_deadline(bench: Bench) -> None:
    leader = bench.leader()
    leader.process_due(every(300, catch_up="none"))
    bench.is_refusing = True
    bench.time.to(300)
    pauses = []
    for _ in range(7):
        pauses.append(leader.process_due(every(300, catch_up="none")))
        bench.time.now += pauses[-1] + 0.001
    assert pauses == sorted(pauses)
    assert pauses[-1] == 5.0
    assert bench.sent() == []
    bench.is_refusing = False
    leader.process_due(every(300, catch_up="none"))
    assert bench.sent() == [300]
    assert leader.entry().missed == 0


def test_after_the_deadline_a_failed_publish_is_a_missed_slot(bench: Bench) -> None:
    leader = bench.leader()
    leader.process_due(every(300, catch_up="none"))
    bench.is_refusing = True
    bench.time.to(300)
    leader.process_due(every(300, catch_up="none"))
    for second in range(301, 362):
        bench.time.to(second)
        leader.process_due(every(300, catch_up="none"))
    bench.is_refusing = False
    bench.time.to(370)
    leader.process_due(every(300, catch_up="none"))
    assert bench.sent() == []
    assert leader.entry().missed == 1


def test_with_catch_up_last_a_failed_publish_is_tried_until_a_newer_slot_comes(bench: Bench) -> None:
    leader = bench.leader()
    leader.process_due(every(300))
    bench.is_refusing = True
    for second in range(300, 605, 5):
        bench.time.to(second)
        leader.process_due(every(300))
    bench.is_refusing = False
    bench.time.to(610)
    leader.process_due(every(300))
    assert bench.sent() == [600]
    assert (leader.entry().missed, leader.entry().sent) == (1, 1)


class Died(BaseException):
    """A SIGKILL, as far as one process can play it."""


@pytest.mark.parametrize("step", ["before the publish", "after the publish"])
def test_a_slot_that_a_dead_leader_had_picked_is_stored_once(
    bench: Bench, step: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    first = bench.leader()
    first.process_due(every(300))
    bench.time.to(300)
    send = first.sender.send

    def die(*args: Any) -> None:
        if step == "after the publish":
            send(*args)
        raise Died

    monkeypatch.setattr(first.sender, "send", die)
    with pytest.raises(Died):
        first.process_due(every(300))
    assert first.entry().picked == START + 300
    second = bench.lose(first)
    second.process_due(every(300))
    assert bench.sent() == [300]
    assert (second.entry().sent, second.entry().picked) == (1, None)


def test_occurrence_is_marked_sent_even_if_the_term_ends_meanwhile(
    bench: Bench, monkeypatch: pytest.MonkeyPatch
) -> None:
    leader = bench.leader()
    leader.process_due(every(300))
    bench.time.to(300)
    send = leader.sender.send

    def slowly(*args: Any) -> None:
        send(*args)
        bench.time.now += 60

    monkeypatch.setattr(leader.sender, "send", slowly)
    leader.lead()
    leader.dispatcher.dispatch_due_schedules([every(300)])
    assert leader.entry().sent == 1
    bench.lose(leader).process_due(every(300))
    assert bench.sent() == [300]


def test_a_slot_whose_mark_cannot_be_written_is_not_sent_again(
    bench: Bench, monkeypatch: pytest.MonkeyPatch
) -> None:
    leader = bench.leader()
    leader.process_due(every(300))
    bench.time.to(300)
    sends, write, send = [], leader.ledger.write_many, leader.sender.send

    def count(*args: Any) -> None:
        send(*args)
        sends.append(args)

    def fail_to_settle(changes: Any, under: Any = None) -> Any:
        if any(entry.sent for _, entry in changes) and not bench.is_refusing:
            bench.is_refusing = True
            raise CoordinationUnavailable("COORD-006", "the store is away")
        return write(changes, under)

    monkeypatch.setattr(leader.sender, "send", count)
    monkeypatch.setattr(leader.ledger, "write_many", fail_to_settle)
    with pytest.raises(CoordinationUnavailable):
        leader.process_due(every(300))
    bench.time.to(301)
    leader.process_due(every(300))
    assert len(sends) == 1
    assert leader.entry().sent == 1
    # And the next slot is sent again.
    bench.is_refusing = False
    monkeypatch.setattr(leader.ledger, "write_many", write)
    bench.time.to(600)
    leader.process_due(every(300))
    assert bench.sent() == [300, 600]


def test_occurrence_is_skipped_while_the_previous_run_is_unfinished(bench: Bench) -> None:
    leader, declared = bench.leader(), every(30, overlap="skip")
    for second in (0, 30, 60, 90):
        bench.time.to(second)
        leader.process_due(declared)
    assert bench.sent() == [30]
    assert leader.entry().skipped == 2
    bench.end(leader.entry().task_id)
    bench.time.to(120)
    leader.process_due(declared)
    assert bench.sent() == [120]


def test_occurrences_queue_up_while_the_previous_run_is_unfinished(bench: Bench) -> None:
    leader, declared = bench.leader(), every(30, overlap="queue")
    for second in (0, 30, 60, 90):
        bench.time.to(second)
        leader.process_due(declared)
    assert bench.sent() == [30]
    assert leader.process_due(declared) <= 1.0, "the end of a run that is waited for is looked for often"
    for expected in (60, 90):
        bench.end(leader.entry().task_id)
        leader.process_due(declared)
        assert bench.sent() == [expected]
    assert leader.entry().waiting == ()


def test_number_of_queued_occurrences_is_limited(bench: Bench) -> None:
    leader, declared = bench.leader(), every(1, overlap="queue", catch_up="all")
    leader.process_due(declared)
    bench.time.to(MAX_QUEUED_OCCURRENCES + 11)
    leader.process_due(declared)
    assert len(leader.entry().waiting) == MAX_QUEUED_OCCURRENCES
    assert leader.entry().skipped == 10
    assert bench.sent() == [1]


def test_run_with_an_unknown_state_does_not_block_the_schedule(bench: Bench) -> None:
    leader, declared = bench.leader(), every(86_400, overlap="skip")
    for day in (0, 1, 2, 3):
        bench.time.to(day * 86_400 + 43_200)
        leader.process_due(declared)
    assert len(bench.sent()) == 2
    assert leader.entry().skipped == 1


def test_result_is_stored_if_the_overlap_policy_needs_it(bench: Bench) -> None:
    leader = bench.leader()
    said = []
    for overlap in ("allow", "skip"):
        leader.sender.send(every(30, overlap=overlap), "an-id", START, None)
        with bench.app.connection() as connection:
            message = connection.SimpleQueue("default").get(block=False)
            said.append(message.headers["ignore_result"])
            message.ack()
    assert said == [True, False], "the task ignores its results; the schedule cannot"


def test_paused_schedule_sends_nothing_and_resumes_with_its_next_occurrence(bench: Bench) -> None:
    from msgspec.structs import replace

    leader = bench.leader()
    leader.process_due(every(30))
    page = leader.ledger.read("s")
    assert page is not None
    paused = leader.ledger.write(page, replace(page.entry, paused_at=START + 1))
    assert paused is not None
    for second in (30, 60, 90):
        bench.time.to(second)
        leader.process_due(every(30))
    assert bench.sent() == []
    assert leader.ledger.write(paused, replace(paused.entry, paused_at=None, settled=START + 95))
    for second in (96, 120):
        bench.time.to(second)
        leader.process_due(every(30))
    assert bench.sent() == [120]
    assert leader.entry().missed == 0


def test_changed_schedule_does_not_send_past_occurrences(bench: Bench) -> None:
    leader = bench.leader()
    leader.process_due(every(1000, catch_up="all"))
    bench.time.to(900)
    leader.process_due(every(10, catch_up="all"))
    bench.time.to(905)
    leader.process_due(every(10, catch_up="all"))
    assert bench.sent() == []
    bench.time.to(910)
    leader.process_due(every(10, catch_up="all"))
    assert bench.sent() == [910]


def test_a_schedule_that_was_seen_to_be_off_does_not_catch_up(bench: Bench) -> None:
    leader = bench.leader()
    leader.process_due(every(300))
    bench.time.to(10)
    assert leader.process_due(DeclaredSchedule(name="s", task="shop.report", slots=None)) == math.inf
    bench.time.to(1000)
    leader.process_due(every(300))
    assert bench.sent() == []
    bench.time.to(1200)
    leader.process_due(every(300))
    assert bench.sent() == [1200]


def test_a_clock_that_is_set_back_sends_no_slot_again(bench: Bench) -> None:
    leader = bench.leader()
    leader.process_due(every(30))
    wall = {"set_back_s": 0.0}
    steady = bench.time.clock.steady
    leader.dispatcher._clock = Clock(wall=lambda: bench.time.now - wall["set_back_s"], steady=steady)
    bench.time.to(30)
    leader.process_due(every(30))
    wall["set_back_s"] = 3600
    for second in (31, 60, 90):
        bench.time.to(second)
        leader.process_due(every(30))
    wall["set_back_s"] = 0.0
    bench.time.to(95)
    leader.process_due(every(30))
    assert bench.sent() == [30, 60, 90]


def test_schedule_name_of_any_length_has_a_ledger_entry(bench: Bench) -> None:
    leader = bench.leader()
    for name in ("x" * 500, "x" * 501, "é" * 300):
        page = leader.ledger.write(
            LedgerEntry(name, ScheduleState(text="", settled=0.0), ABSENT),
            ScheduleState(text="t", settled=1.0),
        )
        assert page is not None
        assert leader.ledger.read(name) == page


def test_schedule_paused_until_a_time_resumes_automatically(bench: Bench) -> None:
    from msgspec.structs import replace

    leader = bench.leader()
    leader.process_due(every(30))
    page = leader.ledger.read("s")
    assert page is not None
    assert leader.ledger.write(page, replace(page.entry, paused_at=START + 1, paused_until=START + 70))
    for second in (30, 60, 90):
        bench.time.to(second)
        leader.process_due(every(30))
    assert bench.sent() == [90]
    assert leader.entry().missed == 0


def lead_with_fast_clock(bench: Bench, declared: DeclaredSchedule, ahead_s: float) -> None:
    fast = bench.leader()
    fast.dispatcher._clock = Clock(wall=lambda: bench.time.now + ahead_s, steady=bench.time.clock.steady)
    fast.process_due(declared)
    fast.leadership.resign()


@pytest.mark.full(
    except_for=[
        "after another-600-all",
        "first leader-600-last",
        "first leader-600-none",
        "after another-30-last",
    ]
)
@pytest.mark.parametrize("catch_up", ["last", "none", "all"])
@pytest.mark.parametrize("ahead_s", [30, 600])
@pytest.mark.parametrize("is_first", [False, True], ids=["after another", "first leader"])
def test_frequent_schedule_resumes_after_a_leader_with_a_fast_clock(
    bench: Bench, catch_up: str, ahead_s: float, is_first: bool
) -> None:
    declared = every(10, catch_up=catch_up)
    if not is_first:
        lead_with_fast_clock(bench, declared, 0)
    lead_with_fast_clock(bench, declared, ahead_s)
    early_ids = {task_id for _, task_id in bench.taken()}
    leader = bench.leader()
    for second in (1, 10, 20, 30):
        bench.time.to(second)
        leader.process_due(declared)
    taken = bench.taken()
    assert [slot - START for slot, _ in taken] == [10, 20, 30]
    assert not early_ids & {task_id for _, task_id in taken}


@pytest.mark.parametrize(("catch_up", "sent_early"), [("last", [3600]), ("none", [])])
def test_rare_occurrence_is_sent_once_despite_a_fast_clock(
    bench: Bench, catch_up: str, sent_early: list[int]
) -> None:
    declared = every(3600, catch_up=catch_up)
    lead_with_fast_clock(bench, declared, 0)
    bench.time.to(3300)
    lead_with_fast_clock(bench, declared, 600)
    assert bench.sent() == sent_early
    leader = bench.leader()
    for second in (3301, 3600, 7200):
        bench.time.to(second)
        leader.process_due(declared)
    assert sent_early + bench.sent() == [3600, 7200]


def test_occurrences_that_an_operator_has_skipped_are_not_rewound(bench: Bench) -> None:
    leader = bench.leader()
    leader.process_due(every(10))
    page = leader.ledger.read("s")
    assert page is not None
    leader.ledger.write(page, replace(page.entry, settled=START + 30, skipped=3))
    for second in (1, 10, 20, 30, 40):
        bench.time.to(second)
        leader.process_due(every(10))
    assert bench.sent() == [40]


def test_a_skip_holds_back_only_one_run_after_the_plan_has_changed(bench: Bench) -> None:
    leader = bench.leader()
    leader.process_due(every(30))
    page = leader.ledger.read("s")
    assert page is not None
    slot = every(30).slots.next_occurrence_after(START)
    leader.ledger.write(page, replace(page.entry, settled=slot, skipped=1, recent=((slot, "skipped"),)))
    for second in (1, 10, 20, 30, 40):
        bench.time.to(second)
        leader.process_due(every(10))
    assert bench.sent() == [second for second in (10, 20, 30, 40) if START + second != slot]


class WhileThereIsWork(BaseSchedule):
    """Has no `remaining_estimate`, and is due however recently it has run."""

    def is_due(self, last_run_at: datetime) -> tuple[bool, float]:
        return 20 <= self.now().timestamp() - START < 50, 10


class NotOnHolidays(schedule):
    def is_due(self, last_run_at: datetime) -> tuple[bool, float]:
        return (False, 5) if 25 <= self.now().timestamp() - START < 70 else super().is_due(last_run_at)


class OnEvenMinutes(crontab):
    def is_due(self, last_run_at: datetime) -> tuple[bool, float]:
        is_due, wait_s = super().is_due(last_run_at)
        return is_due and self.now().minute % 2 == 0, wait_s


@pytest.mark.full(except_for=["condition only", "crontab"])
@pytest.mark.parametrize(
    ("make", "expected"),
    [
        (WhileThereIsWork, [20, 30, 40]),
        (partial(NotOnHolidays, 20), [20, 70, 90, 110, 130]),
        (OnEvenMinutes, [120]),
    ],
    ids=["condition only", "interval", "crontab"],
)
def test_schedule_with_its_own_is_due_is_sent_when_that_says_so(
    bench: Bench, make: Any, expected: list[int]
) -> None:
    custom = make(nowfun=lambda: datetime.fromtimestamp(bench.time.now, UTC), app=bench.app)
    leader = bench.leader()
    for second in range(140):
        bench.time.to(second * 1.001)
        # Beat wraps the object again whenever it reads the schedules.
        leader.process_due(
            DeclaredSchedule(name="s", task="shop.report", slots=times_from_celery_schedule(custom))
        )
    assert [int(second) for second in bench.sent()] == expected
    assert leader.entry().missed == 0


def test_next_leader_passes_the_last_run_to_is_due(bench: Bench) -> None:
    custom = NotOnHolidays(20, nowfun=lambda: datetime.fromtimestamp(bench.time.now, UTC), app=bench.app)
    declared = DeclaredSchedule(name="s", task="shop.report", slots=times_from_celery_schedule(custom))
    leader = bench.leader()
    leader.process_due(declared)
    bench.time.to(100)
    leader.process_due(declared)
    assert bench.lose(leader).process_due(declared) == pytest.approx(9, abs=0.01)
    assert len(bench.sent()) == 1


def test_last_run_is_kept_when_a_schedule_gets_its_own_is_due(bench: Bench) -> None:
    leader = bench.leader()
    leader.process_due(every(20))
    bench.time.to(15)
    custom = NotOnHolidays(20, nowfun=lambda: datetime.fromtimestamp(bench.time.now, UTC), app=bench.app)
    assert leader.process_due(DeclaredSchedule("s", "shop.report", times_from_celery_schedule(custom))) == 5
