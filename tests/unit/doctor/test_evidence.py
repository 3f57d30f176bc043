"""The evidence that recorded runs and waiting calls give for a change."""

from __future__ import annotations

import time

import pytest
from msgspec.structs import replace

from celeriac.control import broker
from celeriac.doctor.detector import detect_changes
from celeriac.doctor.traits import find_shared_tenant, find_trait, parse_call
from celeriac.history.runs import redacted_arguments
from celeriac.plan import Records
from celeriac.records import Description, Run, RunError, RunEvent
from celeriac.records.activity import Activity, ActivityRow
from servers.console import record


def run(number, at, kwargs=None, run_s=0.1, error=None, queue="default", state="succeeded", **fields):
    return Run(
        task_id=f"run-{number}",
        history=(
            RunEvent(at, "running", "web-1@host", 1, sent_at=at),
            RunEvent(at + run_s, "failed" if error else state, "web-1@host", 1),
        ),
        description=Description(
            True, 1.0, "bill", queue, kwargs=redacted_arguments(repr(kwargs or {})), **fields
        ),
        mishap=error and RunError(at, error),
    )


def shop_with(system, shape, rate=1):
    """Record 150 healthy seconds at one call a second, and then 100 bad seconds at `rate`."""
    shop, onset = system(records=Records()), time.time() - 100
    times = [*range(-150, 0), *(step / rate for step in range(100 * rate))]
    record(shop.plan, *(run(n, onset + at, **shape(n, at >= 0)) for n, at in enumerate(times)))
    return shop


@pytest.mark.parametrize(
    ("shape", "rate", "title"),
    [
        (
            lambda n, bad: {"kwargs": {"shop": n % 4}, "error": "OSError()" if bad and n % 4 == 1 else None},
            1,
            "is failing for one value of argument shop",
        ),
        (
            lambda n, bad: {
                "kwargs": {"order": {"sum": None if bad else n}},
                "error": "OSError()" if bad else None,
            },
            1,
            "is failing when argument order.sum is None",
        ),
        (
            lambda n, bad: {"kwargs": {"rows": [n] * (3 + 90 * bad)}, "run_s": 0.1 + bad},
            1,
            "larger arguments",
        ),
        (lambda _, bad: {"kwargs": {"days": 7 + 90 * bad}, "run_s": 0.1 + bad}, 1, "larger arguments"),
        (lambda n, bad: {"kwargs": {"serial": n**3, "day": 20 + bad}, "run_s": 0.1 + bad}, 1, "times slower"),
        (lambda n, bad: {"kwargs": {"order": n // (1 + bad)}}, 2, "with duplicate calls"),
        (lambda n, bad: {"parent_id": f"run-{n - 2}" if bad and n % 2 == 0 else None}, 3, "sending itself"),
        (lambda _, bad: {"queue": "urgent" if bad else "default"}, 5, 'has moved to queue "urgent"'),
    ],
)
def test_title_says_what_sets_the_affected_calls_apart(system, shape, rate, title):
    (found,) = shop_with(system, shape, rate).found("task-changed")
    assert found.title.endswith(title)


def test_moderate_rise_in_distinct_calls_is_not_reported(system):
    assert shop_with(system, lambda n, _: {"kwargs": {"order": n}}, 2).found("task-changed") == []


def test_expiry_in_the_past_is_blamed_on_the_sender(system):
    shop = shop_with(
        system, lambda _, bad: {"state": "expired", "expires_at": time.time() - 3600} if bad else {}
    )
    (found,) = shop.found("task-changed")
    assert "before they are sent" in found.message


@pytest.mark.parametrize(
    ("options", "title"),
    [
        ({"queue": "default", "countdown": 3000}, "bill is being scheduled for later instead of running"),
        ({"queue": "default"}, "bill is not getting a slot"),
        ({"queue": "typo"}, 'bill has moved to queue "typo"'),
    ],
)
def test_stopped_task_is_traced_to_its_waiting_calls(system, options, title):
    shop = shop_with(system, lambda *_: {}, rate=0)
    record(shop.plan, run("last", time.time()))
    for _ in range(6):
        shop.send("bill", **options)
    assert [each.title for each in shop.found("task-changed")] == [title]


def running(task, *ages_s, queue="default"):
    return [
        Run(
            task_id=f"{task}-{age_s}",
            history=(RunEvent(time.time() - age_s, "running", "web-1@host", 1),),
            description=Description(True, 1.0, task, queue),
        )
        for age_s in ages_s
    ]


def standstill(system, monkeypatch, *runs):
    """Return the incident of a queue in which calls have waited for 90 s behind these runs."""
    shop, queues = shop_with(system, lambda *_: {}, rate=0), broker.queues
    record(shop.plan, *runs, *running("recent", 0, queue="other"))
    # No other task of a stopped system runs. The recent run only stands in for the recorder.
    monkeypatch.setattr("celeriac.doctor.changes._is_isolated", lambda *_: False)
    monkeypatch.setattr(
        broker,
        "queues",
        lambda *args, **kwargs: [replace(it, oldest_age_s=90) for it in queues(*args, **kwargs)],
    )
    for _ in range(6):
        shop.send("bill", "default")
    (incident,) = shop.examine("task-changed").incidents
    return incident


def test_long_task_that_holds_the_slots_is_named(system, monkeypatch):
    runs = *running("export", 100, 99, 5), *running("tidy", 101), *running("video", 97, 98, 99, queue="bulk")
    incident = standstill(system, monkeypatch, *runs)
    assert incident.cause.message.endswith("export has held 2 slots for over 30s")
    assert incident.cause.fix.startswith("give export its own pool")
    assert incident.needs_attention


@pytest.mark.parametrize(("age_s", "is_named"), [(103, True), (80, False), (240, False)])
def test_hang_is_traced_to_the_rare_call_just_before_it(system, monkeypatch, age_s, is_named):
    incident = standstill(
        system, monkeypatch, *running("bill", 100, 99), *running("migrate", age_s, queue="bulk")
    )
    assert incident.title.endswith("since migrate started") == is_named
    assert "what bill is waiting for" in incident.cause.fix


@pytest.mark.parametrize(("ages_s", "is_named"), [((120,), True), ((120, 140, 170, 200), False)])
def test_slowdown_is_not_blamed_on_a_routine_task(system, ages_s, is_named):
    shop = shop_with(system, lambda _, bad: {"run_s": 0.1 + bad})
    record(shop.plan, *running("report", *ages_s, queue="bulk"))
    (incident,) = shop.examine("task-changed").incidents
    assert incident.title.endswith("since report started") == is_named


@pytest.mark.parametrize(("others", "is_named"), [("bolt", True), ("hush", False)])
def test_masked_tenant_is_found_in_the_waiting_retries(system, others, is_named):
    shop = shop_with(system, lambda n, bad: {"state": "retrying"} if bad and n % 3 == 0 else {})
    for n in range(225, 261):
        shop.send("bill", "default", task_id=f"run-{n}", args=[others if n % 3 else "hush"])
    (found,) = shop.found("task-changed")
    assert found.title.endswith("for one value of argument 1") == is_named
    assert ("circuit breaker" in found.fix) != is_named
    assert "hush" not in repr(found)


def test_flow_with_a_countdown_was_steady_although_its_sends_end_before_its_starts():
    rows = [
        ActivityRow(10, at, "bill", "default", "", "", Activity(sent=10 * (at < 90), started=10))
        for at in range(0, 120, 10)
    ]
    assert [(each.signal, each.was_steady) for each in detect_changes(rows, 220)] == [("drop", True)]


def test_shortened_and_nested_arguments_are_split():
    assert parse_call("('a, (b', [1, 2", "{'to': {'id': 7}, ...}") == {
        "1": "'a, (b'",
        "2": "[1, 2",
        "to": "{'id': 7}",
        "to.id": "7",
    }


def test_secrets_and_the_values_in_dead_letters_are_not_quoted():
    secret = find_trait([{"password.new": "'hush'"}] * 20, [{"password.new": "'b'"}] * 20, are_earlier=False)
    tenant = find_shared_tenant([{"account": "'hush'", "format": "'csv'"}] * 20)
    assert (secret.kind, tenant.summary) == ("value", "for one account")
    assert "hush" not in repr((secret, tenant))
