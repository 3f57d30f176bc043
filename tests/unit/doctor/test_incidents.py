"""Findings are joined by cause, and a task that reports progress is not stuck."""

from graphlib import TopologicalSorter
from types import SimpleNamespace
from typing import get_args
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from celeriac.doctor import Finding, Subject, run_rules, select_rules
from celeriac.doctor.detection.metrics import SignalName
from celeriac.doctor.explaining.change_wording import _IMPACTS
from celeriac.doctor.finding import ChangeDetails, ImportTimedOut, format_size
from celeriac.doctor.incidents import _CAUSES, join_findings
from celeriac.doctor.readings.stuck_tasks import StuckTask, UsualRunTime
from celeriac.doctor.rules import RULES
from celeriac.observe.vitals import LongRun
from celeriac.plan import Plan, Pool
from celeriac.runtime import System
from celeriac.system.progress_marks import ProgressReport, last_report

PLAN = Plan(pools={"web": Pool(queues=("a", "b"), concurrency=4), "bulk": Pool(queues=("c",))})


def finding(rule, at, **fields):
    return Finding(
        **{"rule": rule, "at": at, "level": "trouble", "message": "", "fix": "add slots", **fields}
    )


def late(queue, affected=10):
    return finding("queue-late", queue, queues=(queue,), affected=affected)


def slower(task, since=0, **fields):
    return finding("task-changed", task, signal="slower", task=task, queues=("a",), since=since, **fields)


def joined(*findings):
    return [[it.at for it in (each.cause, *each.related)] for each in join_findings(PLAN, findings, {})]


def test_causes_exist_and_have_no_cycle():
    assert {*TopologicalSorter(_CAUSES).static_order()} <= {
        *(rule.name for rule in RULES),
        *get_args(SignalName),
    }


def test_slow_task_explains_the_queues_of_its_pool_and_the_larger_incident_is_first():
    assert joined(late("a"), late("b"), late("c", 500), slower("ingest")) == [["c"], ["ingest", "a", "b"]]


def test_advice_that_explains_trouble_is_trouble_and_replaces_its_fix():
    (incident,) = join_findings(PLAN, [late("a"), slower("ingest", level="advice")], {})
    assert (incident.level, incident.related[0].fix) == ("trouble", "resolve the cause first (ingest)")


def test_task_that_uses_few_slots_does_not_explain_a_backlog():
    assert joined(late("a"), slower("ping", busy_slots=0.1)) == [["a"], ["ping"]]


def test_changes_that_begin_together_are_one_incident():
    assert joined(slower("x", 100), slower("y", 120), slower("z", 900)) == [["x", "y"], ["z"]]


def test_shared_change_is_named_after_its_largest_task_and_keeps_its_id():
    first, later = (
        join_findings(PLAN, [slower("x", title="x", affected=5), slower("y", title="y", affected=calls)], {})[
            0
        ]
        for calls in (1, 9)
    )
    assert (first.title, later.title, later.id) == ("x, like 1 other task", "y, like 1 other task", first.id)


@pytest.mark.parametrize("slow_task", ["ingest", "export"])
def test_cause_of_a_backlog_replaces_the_fix_for_the_task_that_fills_it(slow_task):
    flood = finding("queue-flooded", "a", task="ingest", queues=("a",))
    (incident,) = join_findings(PLAN, [flood, late("a"), slower(slow_task, level="advice")], {})
    assert {each.fix for each in incident.related} == {f"resolve the cause first ({slow_task})"}


@pytest.mark.parametrize("still_listed", [0, 1])
def test_worker_that_exits_cleanly_during_the_checks_has_not_died(system, monkeypatch, still_listed):
    worker = SimpleNamespace(name="web-1@a", host="a", pid=7, queues=("a",), unacked=1, is_expired=True)
    readings = iter([[worker], [worker] * still_listed])
    monkeypatch.setattr("celeriac.control.broker.all_consumers", lambda *_: next(readings))
    assert len(system().found("tasks-held")) == still_listed


def test_detector_without_records_is_listed_as_disabled(system):
    report = system().examine("task-changed")
    assert (report.judged, [each.why for each in report.disabled]) == (0, ["the plan has no [records] table"])


@pytest.mark.parametrize(
    ("report", "is_stuck"),
    [
        (None, True),
        (ProgressReport(1, 1), False),
        (ProgressReport(70, 60), False),
        (ProgressReport(70, 1), True),
    ],
)
def test_time_counts_from_the_last_progress_report(report, is_stuck):
    assert (
        StuckTask(LongRun("export", "id", 600), "web", UsualRunTime(1, 30), report=report).is_overdue
        == is_stuck
    )


def test_update_state_is_a_progress_report(system):
    @system().app.task(bind=True, shared=False)
    def export(self):
        before = last_report(self.request.id)
        self.update_state(state="PROGRESS")
        return before, last_report(self.request.id) is not None

    assert export.apply().get() == (None, True)


def change(signal, task, since=0, **fields):
    return finding("task-changed", task, signal=signal, task=task, queues=("c",), since=since, **fields)


BACKFILL = change("surge", "x", busy_slots=2, level="advice")


@pytest.mark.parametrize(
    ("cause", "symptom", "is_joined"),
    [
        (BACKFILL, slower("y", 10), False),
        (BACKFILL, change("failures", "y", quoted_error="HTTPError: 429"), False),
        (
            slower("x"),
            change("failures", "y", quoted_error="TimeoutError('QueuePool limit')", since=900),
            False,
        ),
        (change("crashes", "x"), change("failures", "x", quoted_error="WorkerLostError()"), True),
        (change("crashes", "x"), change("failures", "x", quoted_error="KeyError()"), False),
        (change("failures", "x", quoted_error="ReadTimeout()"), slower("y"), True),
        (change("faster", "x"), change("drop", "y", change=ChangeDetails(sender="x")), True),
        (change("faster", "x"), change("drop", "y"), False),
        (BACKFILL, change("drop", "y", change=ChangeDetails(waiting="scheduled")), False),
        (
            change("failures", "x", change=ChangeDetails(release="v2")),
            slower("y", change=ChangeDetails(release="v2")),
            True,
        ),
    ],
)
def test_changes_of_different_kinds_are_joined_only_with_evidence(cause, symptom, is_joined):
    related = [each.related for each in join_findings(PLAN, [symptom, cause], {})]
    assert [it.signal for each in related for it in each] == [symptom.signal] * is_joined


def test_tasks_that_hang_together_are_one_incident():
    hangs = [
        finding("task-stuck", task, task=task, title=task, queues=("c",), age_s=running_s)
        for task, running_s in (("x", 100), ("y", 95), ("z", 900))
    ]
    details = ChangeDetails(waiting="ready")
    first, second = join_findings(PLAN, [*hangs, *(change("drop", it, change=details) for it in "pqr")], {})
    assert (first.title, second.title) == ("x", "z")
    assert [each.task for each in first.symptoms] == ["y", "p"]


def test_rate_limit_explains_the_backlog_of_its_task():
    flood = finding("queue-flooded", "c", task="x", queues=("c",))
    assert joined(flood, change("throttled", "x", level="advice"), change("drop", "y")) == [["x", "c", "y"]]


def test_detector_supersedes_the_rule_that_repeats_it():
    flood = finding("queue-flooded", "a", code="DOC-510", task="x", queues=("a",))
    (incident,) = join_findings(PLAN, [flood, slower("x")], {})
    assert (incident.symptoms, [each.code for each in incident.superseded]) == ((), ["DOC-510"])


@pytest.mark.parametrize(
    ("cause", "victim"),
    [
        (slower("cause", change=ChangeDetails(cpus=1.8)), slower("victim", affected=99)),
        (finding("beat-none", "cause"), change("drop", "victim", change=ChangeDetails(schedule="tick"))),
        (finding("beat-twice", "cause"), change("surge", "victim", change=ChangeDetails(schedule="tick"))),
        (finding("tasks-paused", "cause", queues=("c",), level="advice"), change("drop", "victim")),
        (finding("redis-read-only", "cause"), finding("broker-refuses", "victim")),
        (change("drop", "cause"), finding("queue-flooded", "victim", task="cause")),
    ],
)
def test_cause_comes_before_its_victim(cause, victim):
    assert joined(victim, cause) == [["cause", "victim"]]


@pytest.mark.parametrize("rule", ["beat-none", "tasks-paused"])
def test_stopped_task_is_not_joined_to_a_fault_elsewhere(rule):
    assert len(joined(finding(rule, "a", queues=("a",)), change("drop", "x"))) == 2


@pytest.mark.parametrize(
    ("former", "wait_s", "level"), [("c", 25, "trouble"), ("c", 3, "advice"), ("", 25, "advice")]
)
def test_new_route_is_trouble_if_it_delays_other_tasks(former, wait_s, level):
    common = {"queues": ("a",), "since": 0, "level": "advice"}
    moved = finding(
        "task-changed",
        "encode",
        task="encode",
        signal="surge",
        change=ChangeDetails(former_queues=former),
        **common,
    )
    delayed = finding(
        "task-changed", "post", task="post", signal="wait", change=ChangeDetails(now=wait_s), **common
    )
    assert [each.level for each in join_findings(PLAN, [moved, delayed], {})] == [level]


def test_outdated_worker_explains_exactly_the_tasks_that_it_lacks():
    outdated = finding("worker-outdated", "web-1", message="mail_all", unknown_tasks=("mail_all", "unlisted"))
    unknown = [finding("task-unknown", task, task=task) for task in ("unlisted", "mail")]
    assert joined(outdated, *unknown) == [["web-1", "unlisted"], ["mail"]]


def test_queues_without_a_worker_are_joined_by_their_pool():
    queues = {"a": ("web",), "b": ("web",), "c": ("bulk",), "d": (), "e": ()}
    unread = [finding("queue-unread", queue, pools=pools) for queue, pools in queues.items()]
    assert joined(*unread) == [["a", "b"], ["c"], ["d"], ["e"]]


def report_of(*findings):
    rule = replace(select_rules(["queue-late"])[0], reads=(), judge=lambda _: iter(findings))
    return run_rules(System(PLAN, Mock()), rules=[rule])


@pytest.mark.parametrize(
    ("subject", "queues", "workers", "pools"),
    [
        (Subject("queue", "c"), ("c",), (), ("bulk",)),
        (Subject("worker", "web-1@a"), ("a", "b"), ("web-1@a",), ("web",)),
    ],
)
def test_subject_gives_the_location_and_what_is_affected(subject, queues, workers, pools):
    (found,) = report_of(Finding(message="", fix="", subject=subject)).findings
    assert (found.at, found.impact) == (f"{subject.kind} {subject.name}", "Its tasks are starting late.")
    assert (found.queues, found.workers, found.pools) == (queues, workers, pools)


def test_key_outlasts_the_level_the_worker_and_the_call():
    first = Finding(message="", fix="", task="x", signal="failures", subject=Subject("task-name", "x"))
    alike = [
        replace(first, level="advice", message="more"),
        replace(first, subject=Subject("worker", "web-1@a")),
        replace(first, subject=Subject("task", "id")),
    ]
    others = [replace(first, task="y"), replace(first, signal="slower")]
    key, *keys = (report_of(each).incidents[0].key for each in (first, *alike, *others))
    assert [each == key for each in keys] == [True, True, True, False, False]


def test_id_is_that_of_the_mutes_which_0_3_has_stored():
    (incident,) = join_findings(PLAN, [slower("x", code="DOC-601", workers=("w1", "w2"))], {})
    assert incident.id == "fed694c9"


def test_incident_has_the_impact_that_makes_it_trouble():
    findings = [replace(late("a"), impact="Late."), slower("ingest", level="advice", impact="Slow.")]
    assert [each.impact for each in join_findings(PLAN, findings, {})] == ["Late."]


def test_every_rule_and_signal_has_an_impact():
    for rule in RULES:
        impact = rule.paragraphs[1]
        assert impact.endswith(".") and ". " not in impact, f"the impact of {rule.name} is not one sentence"
    assert set(_IMPACTS) == set(get_args(SignalName))


def test_slow_import_is_not_the_cause_of_an_unread_queue(tmp_path):
    problem = ImportTimedOut("APP-015", "importing the app timed out")
    (slow,) = run_rules(System(Plan(folder=tmp_path)), [problem], select_rules(["app-import"])).findings
    assert "No worker" not in slow.impact
    assert len(join_findings(PLAN, [slow, finding("queue-unread", "queue c")], {})) == 2


def test_size_has_no_exponent():
    sizes = [0, 1000, int(999.7 * 2**10), 1000 * 2**20, 1288490189, 2**52]
    assert list(map(format_size, sizes)) == ["0 B", "1000 B", "1000 KiB", "1000 MiB", "1.2 GiB", "4096 TiB"]
