"""What a schedule of the plan must keep: one clock, a known zone, a real moment, a place for the sun."""

from datetime import datetime, timedelta
from typing import Any

import pytest

from celeriac.plan import Plan, Pool, Queue, Schedule, check
from celeriac.plan.times import is_known_time_zone, parse_coordinates, parse_local_time

HOUR = timedelta(hours=1)


def codes(**declared: Any) -> list[str]:
    plan = Plan(
        queues={"default": Queue()},
        pools={"web": Pool(queues=("default",))},
        schedules={"s": Schedule(task="t", **declared)},
    )
    return [problem.code for problem in check(plan)]


@pytest.mark.parametrize(
    "declared",
    [
        {"cron": "0 9 * * *", "timezone": "Europe/Berlin", "catch_up": "all", "overlap": "queue"},
        {"every": HOUR, "overlap": "skip", "catch_up": "none"},
        {"at": "2026-12-24T18:00", "timezone": "America/New_York"},
        {"at": "2026-12-24 18:00:30"},
        {"sun": "sunset", "place": "52.52, 13.40"},
        {"sun": "dawn_civil", "place": "-33.9,-151"},
    ],
)
def test_every_kind_of_schedule_is_valid(declared: dict[str, Any]) -> None:
    assert codes(**declared) == []


@pytest.mark.parametrize(
    ("declared", "code"),
    [
        ({}, "PLAN-050"),
        ({"cron": "0 9 * * *", "every": HOUR}, "PLAN-050"),
        ({"at": "2026-12-24T18:00", "sun": "sunset", "place": "1, 1"}, "PLAN-050"),
        ({"at": "tomorrow"}, "PLAN-054"),
        ({"at": "2026-02-30T18:00"}, "PLAN-054"),
        ({"at": "2026-12-24T18:00+25:00"}, "PLAN-054"),
        ({"at": "2026-12-24T18:00", "overlap": "skip"}, "PLAN-055"),
        ({"cron": "0 9 * * *", "timezone": "Europe/Atlantis"}, "PLAN-056"),
        ({"cron": "0 9 * * *", "timezone": "../../etc/passwd"}, "PLAN-056"),
        ({"cron": "0 9 * * *", "timezone": ""}, "PLAN-056"),
        ({"every": HOUR, "timezone": "Europe/Berlin"}, "PLAN-057"),
        ({"sun": "sunset"}, "PLAN-058"),
        ({"sun": "sunset", "place": "91, 0"}, "PLAN-058"),
        ({"sun": "sunset", "place": "Berlin"}, "PLAN-058"),
        ({"every": HOUR, "place": "52.52, 13.40"}, "PLAN-059"),
    ],
)
def test_invalid_schedule_is_an_error(declared: dict[str, Any], code: str) -> None:
    assert codes(**declared) == [code]


def test_coordination_url_is_explicit_or_defaults_to_the_state_url() -> None:
    assert Plan(state="postgresql://db/shop").coordination == "postgresql://db/shop"
    assert Plan(coordination="redis://localhost/1").coordination == "redis://localhost/1"
    assert [problem.code for problem in check(Plan(coordination="mysql://localhost/1"))] == ["PLAN-047"]


def test_moments_zones_and_places_are_read() -> None:
    assert parse_local_time("2026-12-24T18:00") == datetime(2026, 12, 24, 18, 0)
    assert parse_local_time("2026-12-24") is None
    assert is_known_time_zone("America/Argentina/Buenos_Aires")
    assert not is_known_time_zone("posixrules/../UTC")
    assert parse_coordinates(" 52.52 ,-13.4") == (52.52, -13.4)
    assert parse_coordinates("nan, 1") is None


def test_interval_below_ten_milliseconds_gets_a_warning() -> None:
    plan = Plan(schedules={"s": Schedule(task="t", every="1ms")})
    assert [problem.severity for problem in check(plan) if problem.code == "PLAN-285"] == ["warning"]
    assert (codes(every="1ms"), codes(every="10ms")) == (["PLAN-285"], [])
