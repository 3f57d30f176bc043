"""Formatting of command output, and parsing of argument values."""

import json
import time
from datetime import timedelta
from pathlib import Path

import pytest

from celeriac.cli.output import format_elapsed_seconds, print_json, print_table
from celeriac.cli.send import parse_json_or_text, parse_kwargs
from celeriac.errors import CommandError
from celeriac.plan import Queue
from celeriac.plan.report import closest_match


@pytest.mark.parametrize(
    ("seconds", "said"),
    [
        (None, "-"),
        (0.04, "0.0s"),
        (9.96, "10.0s"),
        (59, "59s"),
        (185, "3m 5s"),
        (7800, "2h 10m"),
        (356400, "4d 3h"),
        (-1, "0.0s"),
    ],
)
def test_ages_are_formatted_for_people(seconds, said):
    assert format_elapsed_seconds(seconds) == said


def test_json_writes_durations_as_the_plan_does(capsys):
    print_json({"queue": Queue(max_wait=timedelta(seconds=2)), "folder": Path("/x")})
    shown = json.loads(capsys.readouterr().out)
    assert shown["queue"]["max_wait"] == "2s"
    assert shown["folder"] == "/x"


def test_piped_table_is_not_wrapped(capsys):
    print_table(["a", "b"], [("x" * 150, 1)])
    assert "x" * 150 in capsys.readouterr().out


def test_table_cells_are_not_interpreted_as_markup(capsys):
    print_table(["a"], [("[red]not red[/red]",)])
    assert "[red]not red[/red]" in capsys.readouterr().out


def test_spelling_is_suggested_only_for_a_close_match():
    assert closest_match("shop.ad", ["shop.add", "shop.fail"]) == "shop.add"
    assert closest_match("xyz", ["shop.add"]) is None


def test_a_shared_module_does_not_make_two_task_names_similar():
    known = ["shop.billing.tasks.add", "shop.billing.tasks.send_invoice"]

    assert closest_match("shop.billing.tasks.cleanup", known) is None
    assert closest_match("shop.billing.tasks.send_invoices", known) == known[1]
    assert closest_match("shop.biling.tasks.add", known) == known[0]
    assert closest_match("billing.tasks.add", known) == known[0]


@pytest.mark.parametrize(
    ("text", "read"),
    [("1", 1), ("1.5", 1.5), ("null", None), ('"1"', "1"), ("[1, 2]", [1, 2]), ("hello", "hello"), ("", "")],
)
def test_argument_is_parsed_as_json_or_kept_as_text(text, read):
    assert parse_json_or_text(text) == read


def test_keyword_arguments_need_a_name():
    assert parse_kwargs(["a=1", "b=x=y"]) == {"a": 1, "b": "x=y"}
    for wrong in ("a", "=1", "a b=1"):
        with pytest.raises(CommandError):
            parse_kwargs([wrong])


def test_a_long_table_takes_no_longer_than_to_read_its_rows(capsys, time_budget):
    began = time.process_time()
    print_table(["name", "count", "note"], [(f"schedule-{number}", number, None) for number in range(20_000)])
    time_budget(time.process_time() - began, 5)  # as laid out by rich it took four times that
    lines = capsys.readouterr().out.splitlines()
    assert lines[0] == "name             count   note"
    assert lines[2] == "schedule-0           0   -   "
    assert len(lines) == 20_002
