"""The cause of each start of a task after its first."""

import time
from contextlib import closing

import pytest

from applications.console import plan_in, record
from celeriac.console.timeline import build_timeline
from celeriac.control.explaining.last_recorded import explanation_facts_from_history
from celeriac.control.explaining.repeats import explain_repeats, find_unplanned_repeats
from celeriac.control.history import History
from celeriac.history.conversion import run_from_event
from celeriac.plan import Records
from celeriac.records import RunFilter

START = ("received", {}), ("started", {})


def recorded(plan, task_id, *events):
    began = time.time() - 60
    common = {"uuid": task_id, "name": "shop.charge", "hostname": "web-1@host", "retries": 0}
    record(
        plan,
        *(
            run_from_event(
                {**common, "type": f"task-{kind}", "timestamp": began + index, **fields}, "redacted"
            )
            for index, (kind, fields) in enumerate(events)
        ),
    )
    with closing(History(plan)) as history:
        return history.get(task_id)


@pytest.fixture
def plan(tmp_path):
    return plan_in(tmp_path, records=Records())


@pytest.mark.parametrize(
    ("between", "start", "kind", "cause"),
    [
        ([("retried", {"exception": "OSError('x')"})], {"retries": 1}, "retry", "retried after OSError"),
        ([], {"retries": 1}, "retry", "it was retried"),
        (
            [("rejected", {"requeue": True, "cause": "crash:signal 9 (SIGKILL)"})],
            {"crashes": 1},
            "crash",
            "killed by signal 9 (SIGKILL)",
        ),
        ([], {"crashes": 1}, "lease", "web-1@host lost its lease"),
        ([("cancelled", {"cause": "shutdown"})], {}, "shutdown", "as in a deploy"),
        ([("failed", {})], {"generation": 1}, "operator", "an operator replayed"),
        ([("succeeded", {})], {"sent_at": 4e9}, "resent", "same id"),
        ([("succeeded", {})], {}, "unknown", "although web-1@host had finished it"),
        ([], {}, "unknown", "never reported the end"),
    ],
)
def test_second_start_has_a_cause_in_why_and_in_the_timeline(plan, between, start, kind, cause):
    run = recorded(plan, "order", *START, *between, ("received", start), ("started", start))
    (repeat,) = explain_repeats(run)
    assert (repeat.kind, repeat.number) == (kind, 2)
    said = [step.said for step in build_timeline(run, []) if " started on " in step.said]
    assert [text.split(" started")[0] for text in said] == ["Attempt 1", "Attempt 2"]
    assert cause in said[1]
    assert cause in explanation_facts_from_history(run)["attempt 2"]


def test_only_interrupted_tasks_that_started_again_are_unplanned_repeats(plan):
    killed = "rejected", {"requeue": True, "cause": "crash"}
    recorded(plan, "twice", *START, killed, *START)
    recorded(plan, "requeued", *START, killed)
    recorded(plan, "blocked", *START, ("rejected", {"requeue": True, "blocked": "rate"}), *START)
    recorded(plan, "retried", *START, ("retried", {}), ("started", {"retries": 1}))
    with closing(History(plan)) as history:
        assert [run.run.task_id for run, _ in find_unplanned_repeats(history, 0.0)] == ["twice"]


@pytest.mark.parametrize(
    ("reported", "error"),
    [
        ("Retry(Retry(...), GatewayTimeout('a, b'), 1800.0)", "GatewayTimeout('a, b')"),
        ("Retry('later', KeyError(1), datetime.datetime(2030, 1, 2, 3, 4))", "KeyError(1)"),
        ("Retry(Retry(...), None, 3)", None),
        ("ValueError('no')", "ValueError('no')"),
    ],
)
def test_error_of_a_retry_is_the_exception_inside_celerys_wrapper(reported, error):
    event = {"type": "task-retried", "uuid": "a", "timestamp": 1.0, "exception": reported, "traceback": "…"}
    assert run_from_event(event, "full").mishap.error == error


@pytest.mark.parametrize("is_reported_late", [False, True])
@pytest.mark.parametrize("cause", ["sleep", "shutdown", "pause", "other"])
def test_stop_at_a_checkpoint_is_neither_a_failure_nor_an_unplanned_repeat(plan, cause, is_reported_late):
    stopped = "rejected", {"requeue": True, "cause": f"checkpoint-{cause}"}
    again = [(kind, {"hostname": "web-2@host"}) for kind, _ in START]
    run = recorded(plan, "order", *START, *([*again, stopped] if is_reported_late else [stopped, *again]))
    assert [repeat.kind for repeat in explain_repeats(run)] == ["checkpoint"]
    timeline = build_timeline(run, [])
    assert {event.kind for event in timeline} == {"plain"}
    assert any(event.said.startswith("Stopped at a checkpoint") for event in timeline)
    assert not run.was_interrupted
    with closing(History(plan)) as history:
        assert history.page(RunFilter(was_interrupted=True), 10) == []


def test_crash_of_a_task_that_has_stopped_at_a_checkpoint_is_unplanned(plan):
    slept, killed = (
        ("rejected", {"requeue": True, "cause": cause}) for cause in ("checkpoint-sleep", "crash")
    )
    run = recorded(plan, "order", *START, slept, *START, killed, *START)
    assert [repeat.kind for repeat in explain_repeats(run)] == ["checkpoint", "crash"]
    with closing(History(plan)) as history:
        assert [repeat.kind for _, repeat in find_unplanned_repeats(history, 0)] == ["crash"]


def test_resending_after_an_unreported_crash_does_not_hide_it(plan):
    resent = "rejected", {"requeue": True, "cause": "checkpoint-crash"}
    run = recorded(plan, "order", *START, *START, resent, *START)
    assert [repeat.kind for repeat in explain_repeats(run)] == ["unknown", "checkpoint"]
