"""Common mistakes in a plan get a specific fix."""

import pytest

from celeriac.errors import PlanError
from celeriac.plan import read_plan, report
from celeriac.plan.suggestions import _EQUIVALENTS

TABLES = {
    "celeriac": "[celeriac]",
    "pools": '[queues.a]\n[pools.p]\nqueues = ["a"]',
    "tasks": "[tasks.t]",
    "tasks.retry": "[tasks.t.retry]",
    "schedules": '[schedules.s]\ntask = "t"',
}


def read(directory, text):
    (directory / "celeriac.toml").write_text(text, encoding="utf-8")
    return read_plan(directory, environ={})


def first_error(directory, text):
    with pytest.raises(PlanError) as raised:
        read(directory, text)
    return raised.value


@pytest.mark.parametrize("table", _EQUIVALENTS)
def test_suggestion_for_celery_option_makes_plan_valid(tmp_path, table):
    for option in _EQUIVALENTS[table]:
        error = first_error(tmp_path, f"{TABLES[table]}\n{option} = 1\n")
        _, example = error.fix.split("for example ")
        read(tmp_path, f"{TABLES[table]}\n{example}\n")


@pytest.mark.parametrize(
    ("text", "fix"),
    [
        ("[tasks.tasks.add]\npriority = 1", '[tasks."tasks.add"]'),
        ("[tasks.shop.mail.send]\nretry = { limit = 1 }", '[tasks."shop.mail.send"]'),
        ("[tasks.t]\nretyr = { limit = 1 }", 'write "retry"'),
        ("[tasks.t]\nretry = 3", "retry = { limit = 3 }"),
        ('CELERY_BROKER_URL = "redis://"', "in [celeriac], for example broker ="),
        ("[celeriac]\ntask_acks_late = true", "set task_acks_late in the [celery] table"),
        ('[celeriac]\nbroker_apy = ""', 'write "broker_api"'),
        ("[beat_schedule.report]", "[schedules.NAME]"),
        ("[environments.staging.tasks.t]\nmax_retries = 3", "retry = { limit = 3 }"),
    ],
)
def test_fix_is_specific_to_the_mistake(tmp_path, text, fix):
    assert fix in first_error(tmp_path, text).fix


@pytest.mark.parametrize("ending", ["", "\n"])
@pytest.mark.parametrize(
    ("line", "cause"),
    [
        ("name = \u201cshop\u201d", "curly quote (U+201C)"),
        ('name = "shop\u201d', "curly quote (U+201D)"),
        ('name =\u00a0"shop"', "no-break space (U+00A0)"),
        ('\u200bname = "shop"', "zero width space (U+200B)"),
    ],
)
def test_syntax_error_names_pasted_character(tmp_path, line, cause, ending):
    error = first_error(tmp_path, f"[celeriac]\n{line}{ending}")
    assert error.code == "PLAN-006"
    assert cause in error.message
    assert error.at.endswith(":2")


def test_characters_in_strings_and_comments_are_not_blamed(tmp_path):
    error = first_error(tmp_path, '[celeriac]\nname = "\u201cshop\u201d" oops # it\u2019s here\n')
    assert "U+" not in error.message


def test_spelling_suggestions_have_a_budget_for_the_whole_plan(tmp_path, monkeypatch):
    compared = []
    monkeypatch.setattr(report, "_similarity", lambda *names: compared.append(names) or 1.0)
    queues = "".join(f"[queues.q{number}]\n" for number in range(500))
    error = first_error(tmp_path, f"{queues}[pools.p]\nqueues = {[f'w{number}' for number in range(500)]}")
    assert error.fix.startswith('write "q')
    assert error.problems[-1].message == "there are 400 more problems."
    assert len(compared) == 20_000


def test_error_does_not_repeat_a_huge_name():
    name = "n" * 100_000
    assert len(str(PlanError("PLAN-012", f"no {name}", at=name, fix=f"add {name}"))) < 50_000
