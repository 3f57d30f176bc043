"""The detector on seeded synthetic activity."""

import math
import random
from collections import defaultdict

import pytest

from celeriac.doctor.detection.changes import ExplainedChange
from celeriac.doctor.detection.detector import detect_changes
from celeriac.doctor.explaining.change_wording import describe_change
from celeriac.records.activity import Activity, ActivityRow

pytestmark = pytest.mark.sampled(one_in=3)

START = 1_800_000_000
ONSET = 1205
USUAL = {
    "rate": 2.0,
    "run_s": 0.2,
    "spread": 0.5,
    "wait_s": 0.05,
    "fails": 0.01,
    "expires": 0.0,
    "release": "v1",
    "error": "OSError",
}
SEEDS = [*range(3), *(pytest.param(seed, marks=pytest.mark.full) for seed in range(3, 12))]


class Traffic:
    """Calls of one task. `shape(second, worker)` returns how they differ from `USUAL`."""

    def __init__(self, seed, seconds, shape, workers=3):
        chance = random.Random(seed)
        self._cells = defaultdict(Activity)
        for second in range(seconds):
            for worker in range(workers):
                now, elapsed = USUAL | shape(second, worker), 0.0
                while now["rate"] and (elapsed := elapsed + chance.expovariate(now["rate"] / workers)) < 1:
                    self._call(self._cells[second - second % 10, f"w{worker}", now["release"]], now, chance)

    @staticmethod
    def _call(cell, now, chance):
        cell.sent += 1
        if chance.random() < now["expires"]:
            cell.expired += 1
            return
        cell.started += 1
        cell.add_times(*(now[name] * chance.lognormvariate(0, now["spread"]) for name in ("run_s", "wait_s")))
        if chance.random() < now["fails"]:
            cell.retried += 1
            cell.first_failures += 1
            cell.error = now["error"]
        else:
            cell.succeeded += 1

    def changes(self, second):
        rows = []
        for (at, worker, release), cell in self._cells.items():
            step = 60 if at < (second - 840) // 60 * 60 else 10
            keys = [(step, "bill", "default", "", release), (step, "", "", worker, "")]
            keys += [(20, "bill", "default", worker, "")] * (at >= second - 300)
            rows += [
                ActivityRow(size, START + at - at % size, *key, cell)
                for size, *key in keys
                if at + 10 <= second
            ]
        found = detect_changes(rows, START + second)
        return [change for change in found if change.before is not None or change.signal != "surge"]


HEALTHY = {
    "steady": lambda *_: {},
    "rare": lambda *_: {"rate": 0.03, "spread": 1.5, "fails": 0.2},
    "flaky": lambda *_: {"fails": 0.35},
    "heavy tail": lambda *_: {"spread": 2.0},
    "waves": lambda second, _: {"rate": 2 + math.sin(second / 300), "run_s": 0.2 + second / 30_000},
    "bursts": lambda second, _: {"rate": 30 * (second % 300 < 15)},
    "long bursts": lambda second, _: {"rate": 10 * (second % 600 < 50)},
    "bursts on a trickle": lambda second, _: {"rate": 20 if 20 < second % 300 < 90 else 0.5},
    "bursts and deploys": lambda second, _: {
        "release": f"v{second // 1300}",
        "rate": (second % 1300 < 1285) * (15 if second % 300 < 45 else 1),
        "run_s": 2 if second % 1300 < 10 else 0.2,
    },
    "one worker's blips": lambda second, worker: {"fails": worker == 0 and second % 700 > 685},
    "start at the end of a minute": lambda second, _: {"rate": 2 * (second > 56)},
    "batch in the first minute": lambda second, _: {"rate": 30 * (20 < second % 900 < 30)},
    "blips": lambda second, _: {"fails": 1, "run_s": 5} if second % 700 > 688 else {},
    "polling": lambda *_: {"fails": 0.98, "error": ""},
    "unequal hosts": lambda _, worker: {"run_s": 1.0} if worker == 0 else {},
    "deploys": lambda second, _: {
        "release": f"v{second // 1200}",
        "rate": 2 * (second % 1200 < 1185),
        "run_s": 2 if second % 1200 < 10 else 0.2,
    },
}


@pytest.mark.full(except_for=["waves-0", "polling-0", "deploys-0", "bursts on a trickle-0", "flaky-0"])
@pytest.mark.parametrize("seed", [0, *SEEDS[3:]])
@pytest.mark.parametrize("name", HEALTHY)
@pytest.mark.slow
def test_healthy_hour_has_no_change(name, seed):
    traffic = Traffic(seed, 3600, HEALTHY[name])
    assert [change for second in range(30 + 10 * seed, 3600, 110) for change in traffic.changes(second)] == []


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize(
    ("incident", "signal", "value"),
    [
        ({"fails": 1.0}, "failures", 1.0),
        ({"fails": 0.3}, "failures", 0.3),
        ({"run_s": 6.0}, "slower", 6.0),
        ({"run_s": 0.8}, "slower", 0.8),
        ({"run_s": 0.002}, "faster", 0.002),
        ({"wait_s": 90}, "wait", 90),
        ({"expires": 0.5}, "expiries", 0.5),
        ({"rate": 20}, "surge", 20),
        ({"rate": 0}, "drop", 0),
    ],
)
def test_change_is_found_with_its_onset_and_size_until_it_ends(incident, signal, value, seed, monkeypatch):
    monkeypatch.setattr("celeriac.doctor.detection.detector._MIN_VOLUME_HISTORY_S", ONSET / 2)
    traffic = Traffic(seed, ONSET + 200, lambda second, _: incident if ONSET <= second < ONSET + 100 else {})

    (change,) = traffic.changes(ONSET + 85)
    assert (change.signal, change.workers, change.release) == (signal, (), None)
    assert change.since == pytest.approx(START + ONSET, abs=25)
    assert change.after == pytest.approx(value, rel=0.4, abs=0.15 * (not value))
    assert describe_change(ExplainedChange(change), START + ONSET + 85).title.startswith("bill ")
    assert traffic.changes(ONSET + 200) == []


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("workers", [2, 30])
@pytest.mark.parametrize("incident", [{"fails": 1.0}, {"run_s": 5.0}])
def test_one_bad_worker_is_named(incident, workers, seed):
    def shape(second, worker):
        return {"rate": workers / 2, **(incident if worker == 1 and second > 300 else {})}

    (change,) = Traffic(seed, 400, shape, workers).changes(400)
    assert change.workers == ("w1",)
    found = describe_change(ExplainedChange(change), START + 400)
    assert found.title.endswith(" on w1")
    assert found.fix.startswith("restart this worker")


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize(("upgraded", "failing", "blamed"), [(3, 3, "v2"), (1, 1, "v2"), (1, 3, None)])
def test_release_is_blamed_only_if_the_previous_one_is_healthy(upgraded, failing, blamed, seed):
    def shape(second, worker):
        return (
            {"release": f"v{1 + (worker < upgraded)}", "fails": 0.9 * (worker < failing)}
            if second > 300
            else {}
        )

    (change,) = Traffic(seed, 400, shape).changes(400)
    assert change.release == blamed


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("gap_s", [20, 50, 80])
@pytest.mark.parametrize(("bad", "blamed"), [(["v3"], "v3"), (["v2", "v3"], "v2")])
def test_of_two_deploys_the_first_bad_one_is_blamed(bad, blamed, gap_s, seed):
    def shape(second, _):
        release = f"v{1 + (second >= 300) + (second >= 300 + gap_s)}"
        return {"release": release, "fails": float(release in bad)}

    (change,) = Traffic(seed, 480, shape).changes(480)
    assert change.release == blamed


@pytest.mark.parametrize("seed", SEEDS)
def test_release_that_ran_well_at_first_is_not_blamed(seed):
    def shape(second, _):
        return {"release": f"v{1 + (second >= 300)}", "fails": float(second >= 345)}

    (change,) = Traffic(seed, 440, shape).changes(440)
    assert change.release is None


@pytest.mark.parametrize(("history_s", "signals"), [(480, []), (2000, ["surge"])])
def test_more_calls_that_do_no_harm_need_half_an_hour_of_history(history_s, signals):
    traffic = Traffic(0, history_s + 90, lambda second, _: {"rate": 20} if second > history_s else {})
    assert [each.signal for each in traffic.changes(history_s + 90)] == signals


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("incident", [{"fails": 1.0}, {"run_s": 6.0}])
def test_earlier_incident_neither_hides_nor_backdates_the_next(incident, seed):
    traffic = Traffic(seed, 1300, lambda second, _: incident if 600 < second < 900 or second > ONSET else {})

    (change,) = traffic.changes(1300)
    assert change.since == pytest.approx(START + ONSET, abs=25)


def test_task_that_has_never_succeeded_needs_no_baseline():
    (change,) = Traffic(0, 60, lambda *_: {"fails": 1.0}).changes(60)
    assert (change.signal, change.before, change.after) == ("failures", None, 1.0)


@pytest.mark.parametrize("seed", SEEDS)
def test_minority_of_slow_calls_is_found_without_a_backlog(seed):
    def shape(second, _):
        return {"run_s": 20} if second > 300 and second % 8 == 0 else {}

    (change,) = Traffic(seed, 450, shape).changes(450)
    assert (change.signal, change.is_tail) == ("slower", True)


def test_end_of_a_batch_is_not_a_drop():
    rows = [
        ActivityRow(10, START + at, "bill", "default", "", "", Activity(sent=600 * (not at), started=20))
        for at in range(0, 300, 10)
    ]
    assert detect_changes(rows, START + 400) == []


def test_sender_that_starts_just_after_the_records_has_no_baseline():
    rows = [
        ActivityRow(10, START + at, "bill" if at else "mail", "default", "", "", Activity(sent=30))
        for at in range(0, 200, 10)
    ]
    assert [change.before for change in detect_changes(rows, START + 200, with_leads=True)] == [None]


def test_routine_retries_do_not_hide_permanent_failures():
    rows = [
        ActivityRow(
            10,
            START + at,
            "bill",
            "default",
            "",
            "",
            Activity(succeeded=12, retried=6, first_failures=5, failed=2 * (at >= 100)),
        )
        for at in range(0, 200, 10)
    ]
    (change,) = (each for each in detect_changes(rows, START + 200) if each.signal == "failures")
    assert describe_change(ExplainedChange(change), START + 200).level == "trouble"


@pytest.mark.parametrize("seed", SEEDS)
def test_worker_that_has_failed_since_it_joined_is_not_restarted(seed):
    def shape(second, worker):
        return {"rate": 2 * (second > 300), "fails": 1} if worker == 1 else {}

    (change,) = Traffic(seed, 400, shape).changes(400)
    found = describe_change(ExplainedChange(change), START + 400)
    assert found.title.endswith(" on w1")
    assert found.fix.startswith("stop this worker, which joined")
    assert not found.remedies


@pytest.mark.parametrize(
    ("first_s", "before", "after", "is_reported"),
    [
        (100, None, Activity(succeeded=7, failed=3), True),
        (100, None, Activity(succeeded=7, retried=3, error="OSError"), False),
        (0, Activity(succeeded=7, failed=3), Activity(succeeded=7, failed=3), False),
        (0, Activity(succeeded=1), Activity(failed=1), True),
    ],
)
def test_failures_of_a_new_or_rare_task_need_no_full_baseline(first_s, before, after, is_reported):
    rows = [ActivityRow(10, 0, "mail", "default", "", "", Activity(succeeded=1))]
    rows += [
        ActivityRow(10, at, "bill", "default", "", "", before if at < 100 else after)
        for at in range(first_s, 200, 20)
    ]
    assert ("failures" in {each.signal for each in detect_changes(rows, 200)}) == is_reported


def rows_of(activity_at, seconds, worker=""):
    """Return the rows of a task, of which the older ones are by the minute, as in the records."""
    steps = {at: 60 if at < (seconds - 840) // 60 * 60 else 10 for at in range(0, seconds, 10)}
    return [
        ActivityRow(step, at - at % step, "bill", "default", worker, "", activity)
        for at, step in steps.items()
        if (activity := activity_at(at))
    ]


def surges(rows, now):
    return [
        each for each in detect_changes(rows, now, with_leads=True) if each.signal == "surge" and each.before
    ]


@pytest.mark.parametrize("speed", [5, 12])
def test_workers_that_catch_up_are_not_a_surge(speed):
    def activity(at):
        ended = 30 if at < 300 else 0 if at < 800 else 30 * speed
        return Activity(sent=30 * (at < 300 + (now - 800) * speed), started=ended, succeeded=ended)

    for now in range(810, 850, 10):
        assert surges(rows_of(activity, now), now + 5) == []


def test_one_burst_is_a_lead_for_as_long_as_it_is_worked_off():
    def activity(at):
        ended = 10 if at < 300 else 100
        return Activity(sent={300: 1000}.get(at, 10 * (at < 300)), started=ended, succeeded=ended)

    (change,) = surges(rows_of(activity, 400), 405)
    assert (change.since, change.after, change.is_lead, change.backlog_queues) == (
        300,
        10,
        True,
        ("default",),
    )


@pytest.mark.parametrize("period_s", [20, 60, 300, 3600])
@pytest.mark.parametrize("history_s", [0, 1500])
def test_doubled_bursts_are_a_lead_until_the_next_usual_one(period_s, history_s):
    onset = (4 + history_s // period_s) * period_s

    def activity(at):
        calls = 60 * (at % period_s == 0) * (2 if onset <= at < onset + 2 * period_s else 1)
        return calls and Activity(sent=calls, started=calls, succeeded=calls)

    moments = (onset + cycles * period_s + 20 for cycles in (-1, 1, 2))
    found = [[(it.since, it.is_lead) for it in surges(rows_of(activity, now), now + 5)] for now in moments]
    assert found == [[], [(onset, True)], []]


@pytest.mark.parametrize(("successes", "workers"), [(0, [("w1",)]), (20, [])])
def test_worker_that_fails_everything_needs_no_past(successes, workers):
    bad = Activity(failed=40, first_failures=40, succeeded=successes, error="OSError")
    good = Activity(succeeded=30)
    rows = rows_of(lambda _: Activity.total([bad, good]), 10)
    rows += rows_of(lambda _: good, 10, "w0") + rows_of(lambda _: bad, 10, "w1")
    assert [each.workers for each in detect_changes(rows, 15)] == workers


@pytest.mark.parametrize(("successes", "workers"), [(4, [("w1",)]), (1, [])])
def test_worker_that_fails_everything_is_named_although_it_took_nearly_all_calls(successes, workers):
    bad = Activity(failed=146, first_failures=146, error="OSError")
    good = Activity(succeeded=successes)
    rows = rows_of(lambda _: Activity.total([bad, good]), 10)
    rows += rows_of(lambda _: good, 10, "w0") + rows_of(lambda _: bad, 10, "w1")
    assert [each.workers for each in detect_changes(rows, 15)] == workers


@pytest.mark.parametrize(("successes", "is_reported"), [(0, True), (1, True), (3, False), (12, False)])
def test_failures_of_a_periodic_task_end_after_a_few_successes(successes, is_reported):
    def activity(at):
        return at % 20 == 0 and (Activity(failed=1) if 400 <= at < 700 else Activity(succeeded=1))

    now = 700 + 20 * successes
    assert bool(detect_changes(rows_of(activity, now), now)) == is_reported


@pytest.mark.parametrize("seed", SEEDS)
def test_failures_of_some_calls_do_not_come_and_go(seed):
    traffic = Traffic(seed, 1000, lambda second, _: {"fails": 0.4} if second > 300 else {})
    assert all(traffic.changes(second) for second in range(400, 1000, 20))
