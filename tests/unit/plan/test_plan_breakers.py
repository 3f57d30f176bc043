"""What a plan says of breakers."""

from datetime import timedelta

import pytest

from celeriac.plan import Breaker, Plan, Policy, check, read_plan

SMTP = Breaker(name="smtp")


def codes(**policies: Policy) -> list[str]:
    return [problem.code for problem in check(Plan(tasks=policies))]


def test_a_breaker_is_read_from_a_file(tmp_path):
    path = tmp_path / "celeriac.toml"
    path.write_text(
        '[tasks."shop.email.*"]\n'
        'breaker = { name = "smtp", failures = 5, window = "30s", cool_down = "60s", on = ["smtplib.SMTPException"] }\n'
    )
    assert read_plan(path, environ={}).tasks["shop.email.*"].breaker == Breaker(
        name="smtp",
        failures=5,
        window=timedelta(seconds=30),
        cool_down=timedelta(seconds=60),
        on=("smtplib.SMTPException",),
    )


def test_tasks_may_share_a_breaker_with_identical_settings():
    assert codes(a=Policy(breaker=SMTP), b=Policy(breaker=Breaker(name="smtp"))) == []


def test_two_descriptions_of_one_breaker_contradict_each_other():
    assert codes(a=Policy(breaker=SMTP), b=Policy(breaker=Breaker(name="smtp", failures=2))) == ["PLAN-070"]


@pytest.mark.parametrize("on", [(), ("SMTPException",), ("print",), ("builtins.ValueError", "no name")])
def test_breaker_exceptions_are_built_in_or_have_a_dotted_name(on):
    assert codes(a=Policy(breaker=Breaker(name="smtp", on=on))) == ["PLAN-071"]


def test_tasks_that_expire_while_they_wait_are_warned_of():
    hasty = Policy(breaker=SMTP, expires=timedelta(seconds=60))
    (problem,) = check(Plan(tasks={"a": hasty}))
    assert (problem.code, problem.severity) == ("PLAN-072", "warning")


def test_a_name_that_no_store_could_carry_is_refused():
    assert codes(a=Policy(breaker=Breaker(name="s" * 101))) == ["PLAN-074"]


def test_a_task_with_a_key_is_asked_whether_keys_share_its_breaker():
    (problem,) = check(Plan(tasks={"a": Policy(key="customer", concurrency=1, breaker=SMTP)}))
    assert (problem.code, problem.severity) == ("PLAN-166", "error")
    assert 'breaker = { name = "smtp", per_key = false }' in problem.fix
    shared = Policy(key="customer", concurrency=1, breaker=Breaker(name="smtp", per_key=False))
    assert codes(a=shared, b=Policy(breaker=SMTP)) == []
    assert codes(a=Policy(key="customer", breaker=Breaker(name="smtp", per_key=True))) == []


def test_a_breaker_for_each_key_cannot_also_be_shared():
    each = Breaker(name="smtp", per_key=True)
    assert codes(a=Policy(key="customer", breaker=each), b=Policy(breaker=SMTP)) == ["PLAN-070"]
