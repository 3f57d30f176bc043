"""The evidence that recorded runs and waiting calls give for a change."""

from __future__ import annotations

import time

import pytest

from celeriac.doctor.traits import find_shared_tenant, find_trait, parse_call
from celeriac.history.runs import redacted_arguments
from celeriac.plan import Records
from celeriac.records import Description, Run, RunError, RunEvent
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
