"""Run again sends the call that the worker received, or nothing."""

import time
from contextlib import closing
from datetime import UTC, datetime

import pytest
from celery.worker.request import Request

from applications import typical
from applications.console import app_of, plan_in
from celeriac.control.actions.rerunning import rerun_task
from celeriac.control.deadletters.service import DeadLetterService
from celeriac.control.scheduling.occurrences import read_latest_backfill
from celeriac.coordination import open_coordination
from celeriac.errors import ConsoleError
from celeriac.history.calls import encode_call
from celeriac.history.conversion import run_from_event
from celeriac.plan import Records
from celeriac.records import RunRecord, merge_runs
from celeriac.records.run import compute_run_outcome
from celeriac.runtime import System
from support.messages import take_all


@pytest.fixture
def app(tmp_path):
    return app_of(plan_in(tmp_path, records=Records()))


def receive(app):
    with app.connection_for_read() as connection, connection.channel() as channel:
        message = channel.message_to_python(channel.basic_get("low", no_ack=True))
    return Request(message, app=app, body=message.payload, decoded=True)


def record_run(app, args, kwargs=None, *, worker_allows="full", recorder_allows="full", **options):
    """Send a task, record it as finished, and return its request and its record."""
    app.tasks["shop.import_row"].apply_async(args, kwargs, queue="low", **options)
    original = receive(app)
    common = {
        "uuid": original.id,
        "name": original.name,
        "queue": "low",
        "retries": 0,
        "timestamp": time.time(),
    }
    received = {**common, "type": "task-received", "call": encode_call(original, worker_allows)}
    run = merge_runs(
        run_from_event(received, recorder_allows),
        run_from_event({**common, "type": "task-succeeded"}, recorder_allows),
    )
    return original, RunRecord(run=run, outcome=compute_run_outcome(run))


def rerun(app, task_id, record):
    plan = app.celeriac.plan
    with closing(DeadLetterService(System.loaded(plan, app))) as letters:
        rerun_task(plan, app, letters, task_id, record)


def run_again(app, args, kwargs=None, **options):
    """Record a task, run it again, and return both requests."""
    original, record = record_run(app, args, kwargs, **options)
    rerun(app, original.id, record)
    return original, receive(app)


@pytest.mark.parametrize(
    "value",
    [
        "D:\\new\\table",
        'it\'s "quoted"',
        "wait...",
        {"rows": [1, 2.0, None]},
        datetime(2030, 1, 2, tzinfo=UTC),
    ],
)
def test_copy_has_the_same_arguments_headers_and_options(app, value):
    headers = {"tenant": "acme", "celeriac-tags": ["nightly"]}
    original, copy = run_again(app, [value], {"source": "a"}, headers=headers, priority=3, time_limit=70)
    assert copy.id != original.id
    assert (copy.args, copy.kwargs) == ([value], {"source": "a"})
    assert headers.items() <= copy.message.headers.items()
    assert (copy.message.properties["priority"], copy.time_limits[0]) == (3, 70)


def test_tuples_run_again_as_the_worker_received_them(app):
    original, copy = run_again(app, [(1, "a")], {"source": (7, 8)})
    assert (copy.args, copy.kwargs) == (original.args, original.kwargs) == ([[1, "a"]], {"source": [7, 8]})


def test_trace_headers_do_not_keep_a_call_from_running_again(app):
    with typical.libraries():
        _, copy = run_again(app, [7], worker_allows="redacted", recorder_allows="redacted")
        assert copy.args == [7]
        _, copy = run_again(app, [7], headers={"headers": {"tenant": "acme"}})
        assert copy.message.headers["headers"]["tenant"] == "acme"


def test_call_without_text_can_run_again_when_arguments_are_masked(app):
    _, copy = run_again(app, [[7, True]], {"source": 2}, worker_allows="redacted", recorder_allows="redacted")
    assert (copy.args, copy.kwargs) == ([[7, True]], {"source": 2})


@pytest.mark.parametrize(
    ("args", "kwargs", "options"),
    [
        (["4111"], {}, {"argsrepr": "('XXXX',)"}),
        ([1], {"source": 2}, {"kwargsrepr": "{}"}),
        ([{"password": "hunter22"}], {}, {}),
        ([1], {}, {"headers": {"api_token": "hunter22"}}),
        (["x" * 5000], {}, {}),
        ([{"acme": 7}], {}, {"recorder_allows": "redacted"}),
        (["zoe"], {}, {"recorder_allows": "redacted"}),
        ([1], {}, {"recorder_allows": "redacted", "headers": {"tenant": "acme"}}),
        ([1], {}, {"worker_allows": "none"}),
    ],
)
def test_call_that_the_history_hides_is_not_recorded_and_is_refused(app, args, kwargs, options):
    original, record = record_run(app, args, kwargs, **options)

    [receipt] = [event for event in record.run.history if event.state == "received"]
    assert receipt.detail is None or receipt.detail.call is None
    with pytest.raises(ConsoleError, match="CONSOLE-048"):
        rerun(app, original.id, record)
    assert take_all(app, "low") == []


def test_copy_of_a_scheduled_run_keeps_its_occurrence_and_becomes_its_latest_run(app):
    headers = {"celeriac-schedule": "nightly", "celeriac-slot": 1800000000.0, "celery_beat_task": True}
    _, copy = run_again(app, [1], headers=headers, worker_allows="redacted", recorder_allows="redacted")
    assert headers.items() <= copy.message.headers.items()
    plan = app.celeriac.plan
    with closing(open_coordination(plan.coordination, plan.folder)) as store:
        assert read_latest_backfill(store, plan.name, "nightly", 1800000000.0) == copy.id
