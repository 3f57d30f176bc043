"""Cron times, judged as Celery's crontab reads them."""

import pytest
from celery.schedules import ParseException, crontab
from hypothesis import given, settings
from hypothesis import strategies as st

from celeriac.plan.times import cron_validation_error
from celeriac.schedule.planned import parse_cron

FIELDS = ("minute", "hour", "day_of_month", "month_of_year", "day_of_week")


@pytest.mark.parametrize(
    "cron",
    [
        "* * * * *",
        "0 9 * * mon-fri",
        "*/15 8-18/2 1,15 jan,JUL 0",
        "59 23 31 12 6",
        "0 0 29 2 *",
        "0 22-2 * nov-feb fri-mon",
        " 0   9 * *\t* ",
    ],
)
def test_valid_cron_expression_is_accepted(cron):
    assert cron_validation_error(cron) is None


@pytest.mark.parametrize(
    ("cron", "fault"),
    [
        ("", "found 0"),
        ("* * * *", "found 4"),
        ("* * * * * *", "found 6"),
        ("60 * * * *", "minute 60 is not between 0 and 59"),
        ("* 24 * * *", "hour 24"),
        ("* * 0 * *", "day of month 0"),
        ("* * * 13 *", "month 13"),
        ("* * * * 8", "between 0 and 7"),
        ("*/0 * * * *", "step of 0"),
        ("5/10 * * * *", 'write "5-59/10"'),
        ("mon * * * *", 'unknown minute "mon"'),
        ("* * * * monday", "must be *"),
        ("1,,2 * * * *", "must be *"),
        ("-1 * * * *", "must be *"),
        ("٣ * * * *", "must be *"),
        ("@reboot", "@daily"),
        ("0 0 31 feb,apr *", "never run"),
        ("0 0 30 2 *", "never run"),
        ("1," * 300 + "1 * * * *", "too long"),
    ],
)
def test_invalid_cron_expression_is_explained(cron, fault):
    assert fault in cron_validation_error(cron)


PARTS = st.from_regex(r"(\*|[0-9]{1,2}|[a-z]{3})(-([0-9]{1,2}|mon|feb))?(/[0-9]{1,2})?", fullmatch=True)
COLUMNS = st.lists(
    PARTS | st.sampled_from(["*", "1", "mon", "jan", "1-5", "*/2"]), min_size=1, max_size=2
).map(",".join)


@settings(max_examples=100, deadline=None)
@given(st.lists(COLUMNS, min_size=5, max_size=5))
@pytest.mark.slow
def test_valid_cron_expression_is_accepted_by_celery(columns):
    if cron_validation_error(" ".join(columns)) is None:
        parse_cron(" ".join(columns))


@given(st.integers(0, 4), st.sampled_from([60, 24, 31, 12, 7]).flatmap(lambda n: st.integers(0, n + 1)))
def test_single_number_is_validated_as_in_celery(column, number):
    columns = ["*"] * 5
    columns[column] = str(number)
    try:
        crontab(**dict(zip(FIELDS, columns, strict=True)))
        celery_takes_it = True
    except ValueError, ParseException:
        celery_takes_it = False
    assert (cron_validation_error(" ".join(columns)) is None) == (
        celery_takes_it or (column, number) == (4, 7)
    )


@given(st.text(max_size=60))
def test_any_text_is_judged_without_failing(text):
    cron_validation_error(text)


@pytest.mark.parametrize(
    ("field", "days"),
    [
        ("7", {0}),
        ("5-7", {5, 6, 0}),
        ("0-7", set(range(7))),
        ("7-2", {0, 1, 2}),
        ("1-7/2", {1, 3, 5, 0}),
        ("wed,7", {3, 0}),
        ("1-6/7", {1}),
    ],
)
def test_weekday_seven_is_sunday(field, days):
    assert parse_cron(f"0 0 * * {field}").day_of_week == days


def test_shortcuts_expand_as_in_cron():
    assert parse_cron("@hourly") == crontab(minute=0)
    assert parse_cron(" @Daily ") == crontab(minute=0, hour=0)
    assert parse_cron("@weekly") == crontab(minute=0, hour=0, day_of_week="sun")
    assert parse_cron("@monthly") == crontab(minute=0, hour=0, day_of_month=1)
    assert parse_cron("@yearly") == crontab(minute=0, hour=0, day_of_month=1, month_of_year=1)
