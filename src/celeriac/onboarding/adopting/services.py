"""The commands in systemd units and supervisord files, with the variables that those programs would expand."""

from __future__ import annotations

import configparser
import os
import re
import shlex
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path

from celeriac.errors import PlanError
from celeriac_probe import dotenv

#: A line number, a command and its number of replicas.
ServiceCommand = tuple[int, str, str | None]

_SHELL_VARIABLE = re.compile(r"\$\{(\w+)\}|\$(\w+)")
_SUPERVISORD_EXPRESSION = re.compile(r"%%|%\((\w+)\)[0-9]*[sd]")


def read_systemd_commands(
    lines: Iterable[ServiceCommand], find_file: Callable[[str], Path | None]
) -> list[ServiceCommand]:
    """Return a unit's start commands. `find_file` returns the project's copy of an `EnvironmentFile`."""
    assigned: dict[str, str] = {}
    from_files: dict[str, str] = {}
    commands = []
    for number, line, _ in lines:
        key, _, value = (part.strip() for part in line.partition("="))
        if key == "Environment":
            assigned |= _parse_assignments(value)
        elif key == "EnvironmentFile" and (path := find_file(value.removeprefix("-"))) is not None:
            with suppress(PlanError):
                from_files |= dotenv.read(path, {})
        elif key == "ExecStart":
            commands.append((number, value))
    variables = {**os.environ, **assigned, **from_files}
    return [
        (
            number,
            _SHELL_VARIABLE.sub(lambda match: variables.get(match[1] or match[2], match[0]), command),
            None,
        )
        for number, command in commands
    ]


def read_supervisord_commands(text: str) -> list[ServiceCommand]:
    """Return the command of each program in a supervisord file, or [] for any other file."""
    parser = configparser.ConfigParser(interpolation=None, strict=False, inline_comment_prefixes=(";",))
    try:
        parser.read_string(text)
    except configparser.Error:
        return []
    shared = _expand_expressions(parser.get("supervisord", "environment", fallback=""), "", os.environ)
    variables = {**os.environ, **_parse_assignments(shared, separators=",")}
    return list(_supervisord_programs(parser, text, variables))


def _supervisord_programs(
    parser: configparser.ConfigParser, text: str, variables: Mapping[str, str]
) -> Iterator[ServiceCommand]:
    for section in parser.sections():
        kind, _, name = section.partition(":")
        if kind != "program" or "command" not in parser[section]:
            continue
        start = text.find(f"[{section}]")
        number = text.count("\n", 0, max(text.find("\ncommand", start) + 1, start)) + 1
        command, replicas = (
            _expand_expressions(" ".join(parser[section].get(key, "").split()), name, variables)
            for key in ("command", "numprocs")
        )
        yield number, command, replicas or None


def _expand_expressions(text: str, program: str, variables: Mapping[str, str]) -> str:
    """Expand supervisord's expressions. An unknown variable is rewritten in the shell's syntax."""

    def expand(match: re.Match[str]) -> str:
        if match[1] is None:
            return "%"
        if (name := match[1].removeprefix("ENV_")) != match[1]:
            return variables.get(name, f"${{{name}}}")
        return {"program_name": program, "group_name": program, "here": "."}.get(name, "")

    return _SUPERVISORD_EXPRESSION.sub(expand, text)


def _parse_assignments(text: str, separators: str = "") -> dict[str, str]:
    lexer = shlex.shlex(text, posix=True)
    lexer.whitespace, lexer.whitespace_split, lexer.commenters = lexer.whitespace + separators, True, ""
    try:
        return {name: value for name, equals, value in (word.partition("=") for word in lexer) if equals}
    except ValueError:
        return {}
