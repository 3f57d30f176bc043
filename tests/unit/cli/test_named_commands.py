"""The commands, options and plan keys that messages and docs mention exist."""

import ast
import re
from collections.abc import Iterator
from functools import cache
from pathlib import Path

import click
import pytest

from celeriac.cli.main import COMMANDS, cli
from celeriac.plan.schema import json_schema

SOURCE = Path(__file__).resolve().parents[3] / "src"
DOCS = SOURCE.parent / "docs"
#: words of a command line: what follows the program, up to a quote, a full stop or the end of the line
TYPED = re.compile(r"(?:^|[\s`(:])celeriac ((?:[\w./*'\"=…{}\[\]<>-]+ ?)+)")
#: a table of the plan and a key in it, like [sending.spool].path
KEY = re.compile(r"(?<![\w\[])\[([a-z]{3,})(?:\.([a-z_]+))?\](?:\.([a-z_]+))?")
OPTION = re.compile(r"(?<![\w-])--[a-z][a-z-]+")


@cache
def source_texts() -> tuple[list[tuple[str, str]], list[tuple[str, str]]]:
    """Return (location, text) for every string in the source, and for the `fix` of every error and finding.

    The fixes of `adopt` are left out, because they name Celery's options. The syntax trees are not kept, because
    they would slow down the garbage collector in all later tests.
    """
    strings, fix_texts = [], []
    for path in sorted(SOURCE.rglob("*.py")):
        name = path.relative_to(SOURCE)
        fragments = set()
        for node in ast.walk(ast.parse(path.read_text())):
            if isinstance(node, ast.JoinedStr):
                fragments.update(node.values)
                text = "".join(part.value if isinstance(part, ast.Constant) else "{}" for part in node.values)
                strings.append((f"{name}:{node.lineno}", text))
            elif isinstance(node, ast.Constant) and isinstance(node.value, str) and node not in fragments:
                strings.append((f"{name}:{node.lineno}", node.value))
            elif isinstance(node, ast.keyword) and node.arg == "fix" and path.parent.name != "adopting":
                parts = [part.value for part in ast.walk(node.value) if isinstance(part, ast.Constant)]
                text = " ".join(part for part in parts if isinstance(part, str))
                fix_texts.append((f"{name}:{node.value.lineno}", text))
    return strings, fix_texts


def sentences() -> list[tuple[str, str]]:
    return source_texts()[0]


def fixes() -> list[tuple[str, str]]:
    return source_texts()[1]


def commands_in(text: str) -> Iterator[tuple[click.Command, list[str], str]]:
    """Give each command that a text names, with the words after it."""
    for found in TYPED.finditer(text):
        words = found[1].split()
        if words[0].strip(".,;:'\"`") not in COMMANDS:
            continue
        command: click.Command = cli
        while isinstance(command, click.Group) and words:
            below = command.get_command(click.Context(command), words[0].strip(".,;:'\"`"))
            if below is None:
                break
            command, words = below, words[1:]
        yield command, words, found[0].strip()


def options_of(command: click.Command) -> set[str]:
    return {flag for it in command.params for flag in (*it.opts, *it.secondary_opts)} | {"--help"}


def wrong_in(text: str) -> list[str]:
    wrong = []
    for command, words, typed in commands_in(text):
        if isinstance(command, click.Group) and words[:1] == ["{}"]:
            continue  # one of several, filled in
        known = options_of(command) | options_of(cli)
        if (
            isinstance(command, click.Group)
            and words
            and words[0].isalpha()
            and not command.invoke_without_command
        ):
            wrong.append(f"{typed!r} names no command of {command.name}")
        wrong += [f"{typed!r}: no {it}" for word in words for it in OPTION.findall(word) if it not in known]
    return wrong


@pytest.mark.slow
def test_every_command_in_a_message_exists():
    texts = [(at, text) for at, text in sentences() if "celeriac " in text]
    assert sum(len(list(commands_in(text))) for _, text in texts) > 100
    assert [f"{at}: {it}" for at, text in texts for it in wrong_in(text)] == []


def test_every_option_in_a_fix_exists():
    def walk(command: click.Command) -> Iterator[click.Command]:
        yield command
        if isinstance(command, click.Group):
            for name in command.list_commands(click.Context(command)):
                yield from walk(command.get_command(click.Context(command), name))

    known = {flag for command in walk(cli) for flag in options_of(command)}
    named = [(at, it) for at, fix in fixes() if "py-spy" not in fix for it in OPTION.findall(fix)]
    assert len(named) > 10
    assert [it for it in named if it[1] not in known] == []


def test_every_plan_key_in_a_fix_exists():
    schema = json_schema()["properties"]
    named = [(at, it) for at, fix in fixes() for it in KEY.findall(fix) if it[0] != "tool"]
    assert len(named) > 20
    for at, (table, below, key) in named:
        assert table in schema, at
        described = schema[table]
        if below and "properties" in described:
            described = described["properties"].get(below)
            assert described is not None, at
        assert not key or "properties" not in described or key in described["properties"], at


@pytest.mark.parametrize("page", sorted(DOCS.rglob("*.md")), ids=lambda page: str(page.relative_to(DOCS)))
def test_every_command_in_the_docs_exists(page):
    assert wrong_in(page.read_text()) == []
