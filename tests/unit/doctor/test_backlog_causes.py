"""The causes and levels that the doctor reports for a simulated queue and its workers."""

import heapq
import math
import random
from collections import defaultdict
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from celeriac.doctor.detection.changes import ExplainedChange, _is_isolated
from celeriac.doctor.detection.detector import detect_changes
from celeriac.doctor.incidents import join_findings
from celeriac.doctor.readings.servers import registered_tasks_by_worker
from celeriac.doctor.rules.changes import check_changes
from celeriac.plan import Plan, Policy, Pool
from celeriac.records.activity import Activity, ActivityRow

ONSET, NOW = 400, 700
USUAL = {"bill": 2.0, "mail": 1.0, "export": 0.0, "run_s": 2.4, "hangs": 0.0, "workers": 3, "host": "a"}
SEEDS = [0, *(pytest.param(seed, marks=pytest.mark.full) for seed in range(1, 10))]


def simulate(seed, incident):
    """Return the activity of three workers with two slots each, and the age of the oldest waiting call."""
    chance, cells, sent_at = random.Random(seed), defaultdict(Activity), 0.0
    slots, tasks = [(0.0, slot) for slot in range(6)], ("bill", "mail", "export")

    def state(at):
        return USUAL | (incident if at >= ONSET else {})

    while True:
        rates = [state(sent_at)[task] for task in tasks]
        sent_at += chance.expovariate(sum(rates))
        (task,) = chance.choices(tasks, rates)
        free_at, slot = heapq.heappop(slots)
        while slot // 2 >= state(free_at)["workers"] or slot % 2 >= state(free_at).get("slots", 2):
            free_at, slot = heapq.heappop(slots)
        if (at := max(free_at, sent_at)) >= NOW:
            return [
                ActivityRow(10, *key, cell) for key, cell in sorted(cells.items()) if key[0] < NOW
            ], NOW - sent_at
        now = state(at)
        run_s = {"bill": 30 if chance.random() < now["hangs"] else now["run_s"], "mail": 0.1, "export": 40}[
            task
        ]
        run_s *= chance.lognormvariate(0, 0.2)
        heapq.heappush(slots, (at + run_s, slot))
        name = f"web-{slot // 2}@{now['host']}"
        cells[math.floor(sent_at / 10) * 10, task, "default", "", ""].sent += 1
        for key in ((task, "default", "", now["host"]), ("", "", name, ""), (task, "default", name, "")):
            cells[math.floor(at / 10) * 10, *key].started += 1
            ended = cells[math.floor((at + run_s) / 10) * 10, *key]
            ended.succeeded += 1
            ended.add_times(run_s, at - sent_at)


def diagnose(incident, seed=0, live=(), running=2, tasks=None, rate_limit="", steady_s=0, **queue):
    rows, age_s = simulate(seed, incident)
    plan = Plan(pools={"web": Pool(queues=("default",), concurrency=2)}, tasks=tasks or {})
    usual = {"ready": 50, "oldest_age_s": age_s, "paused_at": None, "max_wait_s": None, "blocked_by": {}}
    changes = [
        ExplainedChange(
            replace(it, steady_s=steady_s or it.steady_s), is_isolated=_is_isolated(it, rows, NOW)
        )
        for it in detect_changes(rows, NOW, with_leads=True)
    ]
    snapshot = SimpleNamespace(
        plan=plan,
        now=NOW,
        changes=SimpleNamespace(result=lambda: changes),
        queues=SimpleNamespace(result=lambda: [SimpleNamespace(name="default", **usual | queue)]),
        live_consumers=lambda: [
            SimpleNamespace(name=it, running=running, unacked=0, queues=("default",)) for it in live
        ],
        registered=SimpleNamespace(result=lambda: {it: {"bill": rate_limit} for it in live}),
        workers=SimpleNamespace(result=lambda: SimpleNamespace(vitals={})),
        declared=SimpleNamespace(result=list),
        waiting_tasks=SimpleNamespace(result=list),
    )
    return join_findings(plan, list(check_changes.judge(snapshot)), {})


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize(
    ("incident", "title"),
    [
        ({"workers": 1}, "has lost 2 of its 3 workers"),
        ({"workers": 1, "host": "b"}, "has lost 2 of its 3 workers"),
        ({"slots": 1}, "waits longer to start"),
        ({"bill": 4.0}, "bill is being sent more often"),
        ({"run_s": 4.8}, "times slower"),
        ({"run_s": 4.8, "host": "b"}, "times slower since release b"),
        ({"hangs": 0.2}, "bill has some calls that take far longer"),
        ({"export": 0.15}, "export is being sent much more often"),
    ],
)
def test_interrupted_flow_is_one_incident_named_after_its_cause(incident, title, seed):
    (found,) = diagnose(incident, seed)
    assert title in found.title
    assert found.needs_attention


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("change", [{}, {"host": "b"}, {"mail": 2.5}, {"workers": 2, "bill": 1.0}])
def test_change_that_the_workers_keep_up_with_is_not_reported(change, seed):
    assert diagnose(change, seed) == ()


def test_connected_workers_that_take_nothing_need_a_restart():
    (found,) = diagnose({"workers": 1}, live=["web-1@a", "web-2@a"], running=0)
    assert found.cause.fix.startswith("restart web-1@a and web-2@a")
    assert [each.message.endswith("1 other task waits longer too") for each in found.symptoms] == [True]


@pytest.mark.parametrize(("limit", "signal"), [("24/m", "throttled"), ("10/s", "wait"), ("0", "wait")])
def test_rate_limit_is_the_cause_only_if_the_task_runs_at_that_rate(limit, signal):
    (found,) = diagnose({"slots": 1}, live=["web-0@a", "web-1@a", "web-2@a"], rate_limit=limit)
    assert (found.cause.signal, found.needs_attention) == (signal, True)


def test_rate_limits_are_read_from_the_replies_of_workers(system, monkeypatch):
    app, names = (
        system().app,
        ["a", "b [rate_limit=6/m]", "c [rate_limit=0.5 routing_key=x]", "d [rate_limit=x]"],
    )
    monkeypatch.setattr(app.control, "broadcast", lambda *_, **__: [{"w": names}])
    assert registered_tasks_by_worker(app, ["w"]) == {"w": {"a": "", "b": "6/m", "c": "0.5", "d": ""}}


@pytest.mark.parametrize(("ready", "blocked", "has_advice"), [(50, 0, True), (0, 9, True), (0, 0, False)])
def test_slots_are_advised_only_while_calls_are_waiting(ready, blocked, has_advice):
    (found,) = diagnose({"slots": 1}, ready=ready, blocked=blocked, unacked=0)
    assert bool(found.cause.remedies) == has_advice
    assert found.cause.fix.startswith("no call is waiting") != has_advice


def test_busy_workers_are_not_lost():
    assert [each.cause.signal for each in diagnose({"workers": 1}, live=["web-1@a", "web-2@a"])] == ["wait"]


def test_backlog_behind_a_declared_rate_is_not_reported():
    assert diagnose({"bill": 10}, tasks={"*": Policy(rate="2/s")}, ready=0, oldest_age_s=None) == ()


@pytest.mark.parametrize(
    ("change", "queue"),
    [
        ({"bill": 4.0}, {"max_wait_s": 3600}),
        ({"bill": 0}, {"blocked_by": {"pause": 5}}),
        ({"bill": 0}, {"paused_at": ONSET}),
        ({"bill": 0, "host": "b"}, {}),
    ],
)
def test_change_that_may_be_intended_needs_only_a_review(change, queue):
    assert [each.needs_review for each in diagnose(change, **queue, steady_s=3600)] == [True]


@pytest.mark.parametrize(("steady_s", "is_trouble"), [(ONSET, False), (3600, True)])
def test_stop_is_trouble_only_after_a_long_steady_past(steady_s, is_trouble):
    (found,) = diagnose({"bill": 0}, steady_s=steady_s)
    assert (found.title, found.needs_attention) == ("bill has stopped running", is_trouble)
