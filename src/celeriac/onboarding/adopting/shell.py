"""Extraction of `celery` commands from text in the shell's syntax."""

import re
import shlex
from collections.abc import Iterator, Sequence
from functools import cache
from importlib.metadata import entry_points
from typing import NamedTuple

from celeriac.onboarding.adopting import dagster

_OPERATORS = "();<>|&"
#: `${{ x }}`, `${x:-a b}`, `$((1 + 2))`, `$(nproc)`, backticks and `{{ x }}` are one word, whatever they contain.
_EXPANSION = re.compile(r"\$?\{\{.*?\}\}|\$\{[^}]*\}|\$\(\(.*?\)\)|\$\([^()]*\)|`[^`]*`")
_PLACEHOLDER = re.compile("\ue000([0-9]+)\ue001")
#: The program or a variable such as `$CELERY_BIN`, with an optional `KEY=`, Makefile prefix or directory before it.
_PROGRAM = re.compile(r"(?:\w+=)?[@+-]?(?:(?:\S*[/}])?celery|\$[{(]?CELERY(?:_BIN)?[})]?)")
#: Programs that restart a command when a file changes, which only developers use.
WATCHERS = frozenset({"nodemon", "watchexec", "watchfiles", "watchgod", "watchmedo"})
#: watchfiles runs this function, with the arguments in one string.
_ENTRY_POINT = ["celery.__main__.main", "--args"]
_MAX_NESTING = 4
#: Programs that print, search or manage their arguments, and never run them.
_NOT_RUNNING = frozenset(
    {
        "alias",
        "echo",
        "egrep",
        "grep",
        "killall",
        "logger",
        "pgrep",
        "pkill",
        "printf",
        "supervisorctl",
        "systemctl",
    }
)
_CONTAINER_TOOLS = frozenset({"docker", "docker-compose", "kubectl", "podman", "podman-compose"})
#: The words after which a string is a command.
_BEFORE_COMMAND_STRING = re.compile(r"-[a-z]*c|--command|--exec|--|eval|exec")
_SCRIPT_TOKEN = re.compile(
    r"""(?P<comment>(?<![^\s;&|(])\#[^\n]*)
    |<<<|<<-?[ \t]*["'\\]?(?P<here_document>[A-Za-z_]\w*)["']?
    |\\.|'[^']*'|"(?:\$\([^()]*\)|[^"\\]|\\.)*+"|\w+|.""",
    re.VERBOSE | re.DOTALL,
)
_COMMAND_VARIABLE = re.compile(
    r"""^[ \t]*(?:export +)?(?P<name>\w+) *[:?]?= *(?P<quote>["']?)(?P<value>.*\bcelery .*?)(?P=quote)[ \t]*$""",
    re.MULTILINE,
)


class Mention(NamedTuple):
    """The words before and after a `celery`, and whether a shell would run it."""

    prefix: list[str]
    words: list[str]
    is_run: bool


def split_script(text: str) -> Iterator[tuple[int, str]]:
    """Yield a script's complete lines with their numbers, without comments and here-documents."""
    parts: list[str] = []
    here_documents: list[str] = []
    position = 0
    start = 0
    number = 1
    while token := _SCRIPT_TOKEN.match(text, position):
        position = token.end()
        if token["here_document"]:
            here_documents.append(token["here_document"])
        elif token[0] == "\n":
            yield number, "".join(parts)
            for name in here_documents:
                if end := re.compile(rf"^\t*{name}$", re.MULTILINE).search(text, position):
                    position = end.end()
            number += text.count("\n", start, position)
            start = position
            parts = []
            here_documents = []
        elif not token["comment"]:
            parts.append(token[0].replace("\\\n", ""))
    yield number, "".join(parts)


def expand_command_variables(text: str) -> str:
    """Replace each variable of a script or Makefile that holds a `celery` command, if it is assigned only once."""
    for assignment in list(_COMMAND_VARIABLE.finditer(text)):
        name = assignment["name"]
        if len(re.findall(rf"\b{name} *[:?+]?=", text)) == 1:
            reference = re.compile(rf"\$(?:{name}\b|\{{{name}\}}|\({name}\))")
            text = assignment["value"].join(reference.split(text))
    return text


def find_celery_mentions(line: str, nesting: int = 0) -> Iterator[Mention]:
    """Yield each `celery` in a line, including those in strings, such as that of `sh -c "..."`."""
    if "celery" not in line.lower() or nesting > _MAX_NESTING:
        return
    for words in _split_line_into_shell_commands(line):
        for index, word in enumerate(words):
            if "celery" not in word.lower():
                continue
            prefix = words[:index]
            following = words[index + 1 :]
            is_run = _runs_arguments(prefix)
            if _PROGRAM.fullmatch(word):
                yield Mention(prefix, following, is_run)
            elif dagster.PROGRAM.fullmatch(word):
                yield Mention(prefix, dagster.translate_to_celery(following), is_run)
            elif words[index : index + 2] == _ENTRY_POINT:
                yield from _find_in_string(" ".join(["celery", *following[1:2]]), nesting, is_run=is_run)
            elif len(word.split()) > 1:
                yield from _find_in_string(word, nesting, is_run=is_run and _runs_string(prefix, word))


def _find_in_string(text: str, nesting: int, *, is_run: bool) -> Iterator[Mention]:
    for _, line in split_script(text):
        for mention in find_celery_mentions(line, nesting + 1):
            yield mention._replace(is_run=is_run and mention.is_run)


def _runs_arguments(prefix: Sequence[str]) -> bool:
    programs = {word.rpartition("/")[2] for word in prefix}
    if programs & _CONTAINER_TOOLS and programs.isdisjoint(("run", "exec")):
        return False  # The words are the names of services.
    return programs.isdisjoint(_NOT_RUNNING)


def _runs_string(prefix: Sequence[str], string: str) -> bool:
    """Return whether a quoted argument is a command, and not a message or the value of a variable."""
    if prefix and _BEFORE_COMMAND_STRING.fullmatch(prefix[-1]):
        return True
    if re.match(r"[\w-]+=", string):
        return False
    # A project's own entry point, such as /wait-for.sh, runs its arguments.
    return not prefix or "/" in prefix[0] or not WATCHERS.isdisjoint(prefix)


def _split_line_into_shell_commands(line: str) -> Iterator[list[str]]:
    expansions: list[str] = []

    def replace_shell_expansion_with_placeholder(match: re.Match[str]) -> str:
        expansions.append(match[0])
        return f"\ue000{len(expansions) - 1}\ue001"

    words: list[str] = []
    with_placeholders = _EXPANSION.sub(replace_shell_expansion_with_placeholder, line.replace("\ue000", ""))
    for token in _tokenize_shell_line(with_placeholders):
        if token.startswith("#"):
            break
        if token and not token.strip(_OPERATORS):
            yield words
            words = []
        else:
            words.append(_PLACEHOLDER.sub(lambda match: expansions[int(match[1])], token))
    yield words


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
