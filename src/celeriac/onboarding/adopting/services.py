"""The commands in systemd units and supervisord files, with the variables that those programs would expand."""

import configparser
import math
import os
import re
import shlex
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path

import msgspec

from celeriac.errors import PlanError
from celeriac_probe import dotenv


class Service(msgspec.Struct, frozen=True, kw_only=True):
    """What a project's file specifies for a process, apart from its command.

    Attributes:
        name: How to refer to it, such as 'service "worker"'.
        replicas: The number of replicas, as it is written.
        stop_timeout_s: How long the process may take to stop, if the file says so.
        default_stop_timeout_s: The supervisor's default for that, if it applies and is known.
        health_checks: The commands of its health checks.
        variables: Its environment variables.
        other_keys: The keys that are none of the above.
        overrides: What other files specify for the same process, by their file and line.
        missing_files: The files of environment variables that it reads, and that the project does not contain.
        is_script: Whether the command is in a script or a Makefile, where it may be one of several alternatives.
        is_manual: Whether none of the project's services starts it, so that it runs only if someone else does.
    """

    name: str = ""
    replicas: str | None = None
    stop_timeout_s: float | None = None
    default_stop_timeout_s: float | None = None
    health_checks: tuple[str, ...] = ()
    variables: dict[str, str] = {}
    other_keys: tuple[str, ...] = ()
    overrides: dict[str, Service] = {}
    missing_files: tuple[str, ...] = ()
    is_script: bool = False
    is_manual: bool = False


#: A line number, a command and its other settings.
type ServiceCommand = tuple[int, str, Service]

_SYSTEMD_STOP_TIMEOUT_S, _SUPERVISORD_STOP_TIMEOUT_S = 90.0, 10.0
_TIME_SPAN = re.compile(r"\s*([0-9]+(?:\.[0-9]+)?)\s*([a-z]*)\s*")
_SECONDS_BY_UNIT = {
    **dict.fromkeys(("ms", "msec"), 0.001),
    **dict.fromkeys(("", "s", "sec", "second", "seconds"), 1),
    **dict.fromkeys(("m", "min", "minute", "minutes"), 60),
    **dict.fromkeys(("h", "hr", "hour", "hours"), 3600),
    **dict.fromkeys(("d", "day", "days"), 86_400),
}
_SHELL_VARIABLE = re.compile(r"\$\{(\w+)\}|\$(\w+)")
_SUPERVISORD_EXPRESSION = re.compile(r"%%|%\((\w+)\)[0-9]*[sd]")


def parse_timeout_s(value: object) -> float | None:
    """Parse a timeout such as 600, "1m30s" or "5min 20s". Return None if it is missing or has another form."""
    text = str(value)
    if text == "infinity":
        return math.inf
    spans = _TIME_SPAN.findall(text)
    if not spans or _TIME_SPAN.sub("", text) or any(unit not in _SECONDS_BY_UNIT for _, unit in spans):
        return None
    return sum(float(number) * _SECONDS_BY_UNIT[unit] for number, unit in spans)


def read_systemd_commands(
    lines: Iterable[tuple[int, str]], find_file: Callable[[str], Path | None]
) -> list[ServiceCommand]:
    """Return a unit's start commands. `find_file` returns the project's copy of an `EnvironmentFile`."""
    assigned: dict[str, str] = {}
    files: list[str] = []
    commands: list[tuple[int, str]] = []
    other_keys: dict[str, None] = {}
    section, timeout = "[Service]", None
    for number, line in lines:
        key, equals, value = (part.strip() for part in line.partition("="))
        section = key if key.startswith("[") else section
        if section != "[Service]" or not equals or key.startswith(("#", ";")):
            continue
        if key == "Environment":
            assigned = assigned | parse_assignments(_expand_specifiers(value)) if value else {}
        elif key == "ExecStart":
            commands = [*commands, (number, _expand_specifiers(value).lstrip("@-:+!"))] if value else []
        elif key in ("TimeoutStopSec", "TimeoutSec"):
            timeout = "infinity" if value == "0" else value
        else:
            other_keys[key] = None
        if key == "EnvironmentFile":
            files = [*files, value.removeprefix("-")] if value else []
    from_files, missing_files = _read_environment_files(files, find_file)
    if timeout is not None and parse_timeout_s(timeout) is None:
        other_keys["TimeoutStopSec"] = None
    service = Service(
        name="the unit",
        stop_timeout_s=parse_timeout_s(timeout),
        default_stop_timeout_s=_SYSTEMD_STOP_TIMEOUT_S if timeout is None else None,
        variables={**assigned, **from_files},
        other_keys=tuple(other_keys),
        missing_files=missing_files,
    )
    variables = {**os.environ, **service.variables}

    def expand(match: re.Match[str]) -> str:
        return variables.get(match[1] or match[2], match[0])

    # `$$` leaves a variable to the command's shell, which has the same ones.
    return [
        (number, _SHELL_VARIABLE.sub(expand, command.replace("$$", "$")), service)
        for number, command in commands
    ]


def _expand_specifiers(text: str) -> str:
    """Expand systemd's `%%`. The instance of a template unit is unknown, and is rewritten as a variable."""
    parts = [re.sub("%[iI]", "${UNIT_INSTANCE}", part) for part in text.split("%%")]
    return "%".join(parts)


def _read_environment_files(
    files: Iterable[str], find_file: Callable[[str], Path | None]
) -> tuple[dict[str, str], tuple[str, ...]]:
    """Return the variables of a unit's files, and the files that could not be read."""
    variables: dict[str, str] = {}
    missing = []
    for file in files:
        path = find_file(file)
        if path is None:
            missing.append(file)
            continue
        try:
            variables |= dotenv.read_as_systemd(path)
        except PlanError:
            missing.append(file)
    return variables, tuple(missing)


def read_supervisord_commands(text: str) -> list[ServiceCommand]:
    """Return the command of each program in a supervisord file, or [] for any other file."""
    parser = configparser.ConfigParser(interpolation=None, strict=False, inline_comment_prefixes=(";",))
    try:
        parser.read_string(text)
    except configparser.Error:
        return []
    shared = _expand_expressions(parser.get("supervisord", "environment", fallback=""), "", os.environ)
    return list(_supervisord_programs(parser, text, parse_assignments(shared, separators=",")))


def _supervisord_programs(
    parser: configparser.ConfigParser, text: str, shared: Mapping[str, str]
) -> Iterator[ServiceCommand]:
    variables = {**os.environ, **shared}
    for section in parser.sections():
        kind, _, name = section.partition(":")
        if kind != "program" or "command" not in parser[section]:
            continue
        start = text.find(f"[{section}]")
        number = text.count("\n", 0, max(text.find("\ncommand", start) + 1, start)) + 1
        written = {key: " ".join(value.split()) for key, value in parser[section].items()}
        environment = _expand_expressions(written.get("environment", ""), name, variables)
        own = parse_assignments(environment, separators=",")
        values = {key: _expand_expressions(value, name, variables | own) for key, value in written.items()}
        timeout_s = parse_timeout_s(values.get("stopwaitsecs"))
        read = ("command", "numprocs", "environment", *(() if timeout_s is None else ("stopwaitsecs",)))
        service = Service(
            name=f'program "{name}"',
            replicas=values.get("numprocs") or None,
            stop_timeout_s=timeout_s,
            default_stop_timeout_s=None if "stopwaitsecs" in values else _SUPERVISORD_STOP_TIMEOUT_S,
            variables={**shared, **own},
            other_keys=tuple(key for key in values if key not in read),
            is_manual=values.get("autostart", "").lower() in ("false", "no", "off", "0"),
        )
        yield number, values["command"], service


def _expand_expressions(text: str, program: str, variables: Mapping[str, str]) -> str:
    """Expand supervisord's expressions. An unknown variable is rewritten in the shell's syntax."""

    def expand(match: re.Match[str]) -> str:
        if match[1] is None:
            return "%"
        if (name := match[1].removeprefix("ENV_")) != match[1]:
            return variables.get(name, f"${{{name}}}")
        return {"program_name": program, "group_name": program, "here": "."}.get(name, "")

    return _SUPERVISORD_EXPRESSION.sub(expand, text)


def parse_assignments(text: str, separators: str = "") -> dict[str, str]:
    """Parse `NAME=value` words with the shell's quoting. Return {} if a quote is not closed.

    With `separators`, as in supervisord's lists, there may be spaces around the `=`.
    """
    if separators:
        text = re.sub(rf"((?:^|[{separators}])\s*\w+)\s*=\s*", r"\1=", text)
    lexer = shlex.shlex(text, posix=True)
    lexer.whitespace, lexer.whitespace_split, lexer.commenters = lexer.whitespace + separators, True, ""
    try:
        return {name: value for name, equals, value in (word.partition("=") for word in lexer) if equals}
    except ValueError:
        return {}
