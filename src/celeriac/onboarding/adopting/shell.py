"""Extraction of `celery` commands from a line of a shell script, Dockerfile, unit file or similar."""

from __future__ import annotations

import ast
import re
import shlex
from collections.abc import Iterator, Sequence
from functools import cache
from importlib.metadata import entry_points

from celeriac.onboarding.adopting import dagster

_OPERATORS = "();<>|&"
#: `${{ x }}`, `${x:-a b}`, `$((1 + 2))`, `$(nproc)` and backticks are one word, whatever they contain.
_EXPANSION = re.compile(r"\$\{\{.*?\}\}|\$\{[^}]*\}|\$\(\(.*?\)\)|\$\([^()]*\)|`[^`]*`")
_PLACEHOLDER = re.compile("\ue000([0-9]+)\ue001")
#: The exec form of Dockerfiles, which also occurs in JSON, TOML and YAML.
_STRING_LIST = re.compile(r"""\[\s*["'].*\]""")
#: The program or a variable such as `$CELERY_BIN`, with an optional `KEY=`, Makefile prefix or directory before it.
_PROGRAM = re.compile(r"(?:\w+=)?[@+-]?(?:(?:\S*[/}])?celery|\$[{(]?CELERY(?:_BIN)?[})]?)")
#: watchfiles runs this function, with the arguments in one string.
_ENTRY_POINT = ["celery.__main__.main", "--args"]
_MAX_NESTING = 4


def find_celery_commands(line: str, nesting: int = 0) -> Iterator[tuple[list[str], list[str]]]:
    """Yield the words before and after each `celery` in a line, including those inside `sh -c "..."`."""
    if "celery" not in line.lower() or nesting > _MAX_NESTING or line.lstrip().startswith(("#", ";")):
        return
    for words in _split_line_into_shell_commands(line):
        for index, word in enumerate(words):
            following = words[index + 1 :]
            if _PROGRAM.fullmatch(word):
                yield words[:index], following
            elif dagster.PROGRAM.fullmatch(word):
                yield words[:index], dagster.translate_to_celery(following)
            elif words[index : index + 2] == _ENTRY_POINT:
                yield from find_celery_commands(" ".join(["celery", *following[1:2]]), nesting + 1)
            elif len(word.split()) > 1:
                yield from find_celery_commands(word, nesting + 1)


def _split_line_into_shell_commands(line: str) -> Iterator[list[str]]:
    if (listed := _parse_exec_form_command(line)) is not None:
        yield listed
        return
    expansions: list[str] = []

    def replace_shell_expansion_with_placeholder(match: re.Match[str]) -> str:
        expansions.append(match[0])
        return f"\ue000{len(expansions) - 1}\ue001"

    words: list[str] = []
    # A trailing comma belongs to the surrounding JSON.
    for token in _tokenize_shell_line(
        _EXPANSION.sub(
            replace_shell_expansion_with_placeholder, line.replace("\ue000", "").rstrip().removesuffix(",")
        )
    ):
        if token.startswith("#"):
            break
        if token and not token.strip(_OPERATORS):
            yield words
            words = []
        else:
            words.append(_PLACEHOLDER.sub(lambda match: expansions[int(match[1])], token))
    yield words


def _parse_exec_form_command(line: str) -> list[str] | None:
    match = _STRING_LIST.search(line)
    if match is None or "celery" not in match[0]:
        return None
    try:
        values = ast.literal_eval(match[0])
    except (SyntaxError, ValueError, TypeError):
        return None
    return [str(value) for value in values] if isinstance(values, list) else None


def _tokenize_shell_line(line: str) -> list[str]:
    # A quoted string may begin or end on another line.
    for missing_quote in ("", '"', "'"):
        lexer = shlex.shlex(line + missing_quote, posix=True, punctuation_chars=_OPERATORS)
        lexer.whitespace_split, lexer.commenters = True, ""
        try:
            return list(lexer)
        except ValueError:
            continue
    return line.split()


#: Python programs that start Celery in a new process without preparing the app.
_RUNNERS = frozenset(
    {"celery", "hatch", "pdm", "pipenv", "pipx", "poetry", "uv", "uvx", "watchfiles", "watchmedo"}
)
_PYTHON = re.compile(r"python[0-9.]*")
#: `ExecStart=`, a Makefile or systemd prefix, and a directory, which may all precede a program's name.
_BEFORE_NAME = re.compile(r"(?:ExecStart=|command=)?[@+-]?(?:\S*/)?")


def find_program_that_wraps_celery(words: Sequence[str]) -> str | None:
    """Return the Python program that wraps `celery` in a command, given the preceding words, or None.

    Such a launcher, for example `nautobot-server`, does its own setup and then runs Celery.
    """
    names = [_BEFORE_NAME.sub("", word, count=1) for word in words]
    for index, name in enumerate(names):
        if name in _RUNNERS:
            continue
        is_module = index >= 2 and words[index - 1] == "-m" and _PYTHON.fullmatch(names[index - 2])
        is_script = name.endswith(".py") and not {"*", "="} & set(words[index])
        # The value of an option, as in `uv run --with flask`, is not a program.
        is_value = index > 0 and words[index - 1].startswith("-") and words[index - 1] != "--"
        if is_module or is_script or (not is_value and name in _installed_console_script_names()):
            return name
    return None


#: Words that lead to `celery` without affecting it: keys, labels, and programs that only locate it.
_NEUTRAL = re.compile(
    r"[\w.-]+:|-|-m|@?(?:exec|env)|CMD|ENTRYPOINT|run|then|do|else|poetry|uv|pdm|pipenv|hatch"
)
_ASSIGNMENT = re.compile(r"([A-Z_][A-Z0-9_]*)=(.*)")
_EXPORT = re.compile(r"^[ \t]*export[ \t]+(\w+)=[\"']?([^\"'\s]*)", re.MULTILINE)


def split_command_prefix(words: Sequence[str]) -> tuple[dict[str, str], str]:
    """Return the variables that the words before `celery` assign, and the wrapper among them, such as `nice -n 5`."""
    variables = {match[1]: match[2] for word in words if (match := _ASSIGNMENT.fullmatch(word))}
    names = [(word, _BEFORE_NAME.sub("", word, count=1)) for word in words if not _ASSIGNMENT.fullmatch(word)]
    wrapper = [
        word
        for word, name in names
        if not (_NEUTRAL.fullmatch(word) or _NEUTRAL.fullmatch(name) or _PYTHON.fullmatch(name))
    ]
    return variables, " ".join(wrapper)


def find_exported_variables(script: str) -> dict[str, str]:
    """Return the variables that a shell script or Makefile exports."""
    return dict(_EXPORT.findall(script))


@cache
def _installed_console_script_names() -> frozenset[str]:
    return frozenset(entry_points(group="console_scripts").names)
