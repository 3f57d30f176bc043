"""Which of a project's files start processes, and in which of their fields."""

import json
import re
import shlex
import tomllib
from collections.abc import Callable, Iterator, Mapping
from fnmatch import fnmatchcase
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from msgspec.structs import replace
from ruamel.yaml import YAML
from ruamel.yaml.error import YAMLError

from celeriac.onboarding.adopting import helm
from celeriac.onboarding.adopting.containers import read_container_commands, read_dockerfile_commands
from celeriac.onboarding.adopting.services import (
    Service,
    ServiceCommand,
    read_supervisord_commands,
    read_systemd_commands,
)
from celeriac.onboarding.adopting.shell import expand_command_variables, find_exported_variables, split_script

#: Returns the project's copy of a file, given the unit that refers to it and its installed path.
type FileFinder = Callable[[Path, str], Path | None]

SCRIPT_NAME_PREFIXES = ("start", "run", "entrypoint")
_SHEBANG = re.compile(r"#!.*(?:sh|with-contenv)\b")
_PROCFILE_LABEL = re.compile(r"^[\w-]+:")
#: The keys with which uWSGI and Circus start a process.
_INI_COMMAND = re.compile(r"\s*(?:attach-daemon|smart-attach-daemon|cmd)\s*=(.*)")
_PRINTED_FILE = re.compile(
    r"""\b(?:echo|printf) +(?:-e +)?\$?(?P<quote>["'])(?P<text>(?:(?!(?P=quote)).)*)(?P=quote)"""
    r" *>>? *(?P<file>[\w./-]+)"
)
_HERE_DOCUMENT = re.compile(
    r"""^(?:RUN +cat|COPY(?: +--\S+)*) +(?:> *(?P<before>[\w./-]+) +)?<<-?["']?(?P<end>\w+)["']?"""
    r"""[ >]*(?P<after>[\w./-]+)?[^\n]*\n(?P<text>.*?)^\t*(?P=end)$""",
    re.MULTILINE | re.DOTALL,
)


class _Script(NamedTuple):
    """A shell script. It is the file at `path`, unless that is a Dockerfile which writes it in line `written_at`."""

    path: Path
    name: str
    text: str
    written_at: int | None = None


class _Field(NamedTuple):
    """A field of a JSON, TOML or YAML file that holds a command. `file` and `key` are globs."""

    file: str
    key: str
    is_manual: bool = False


_FIELDS = (
    _Field("fly*.toml", "processes.*"),
    _Field("heroku.yml", "run.*"),
    _Field("railway*", "deploy.startCommand"),
    _Field("render.y*ml", "*services.*.startCommand"),
    _Field("render.y*ml", "*services.*.dockerCommand"),
    _Field("*.y*ml", "workers.*.run_command"),  # DigitalOcean
    _Field("*.json", "*containerDefinitions.*.command*"),  # Amazon ECS
    _Field("package.json", "scripts.*", is_manual=True),
    _Field("pyproject.toml", "tool.*.scripts.*", is_manual=True),
    _Field("pyproject.toml", "tool.*.tasks.*", is_manual=True),
    _Field("Taskfile.y*ml", "tasks.*.cmd*", is_manual=True),
)
#: The keys of a task runner's entry that describe its command.
_DESCRIPTIONS = (".help", ".description")


def read_commands(texts: Mapping[Path, str], find_file: FileFinder) -> dict[Path, list[ServiceCommand]]:
    """Return the commands that each file starts, whether or not they are Celery's."""
    containers = read_container_commands(
        {
            path: helm.to_manifest(text) if helm.is_template(path, text) else text
            for path, text in texts.items()
            if path.suffix in (".yml", ".yaml")
        }
    )
    commands = {path: containers.get(path) or list(_read_file(path, texts, find_file)) for path in texts}
    _follow_scripts(commands, texts)
    return commands


def is_supervisor_file(path: Path, texts: Mapping[Path, str]) -> bool:
    """Return whether a file is systemd's or supervisord's, in which only one key can start a worker."""
    return _is_unit(path, texts) or _is_supervisord_file(path, texts[path])


def _read_file(path: Path, texts: Mapping[Path, str], find_file: FileFinder) -> Iterator[ServiceCommand]:
    text = texts[path]
    if _is_unit(path, texts):
        yield from _read_unit(path, texts, find_file)
    elif _is_named_like_script(path, text):
        yield from _read_script(text)
    elif _is_supervisord_file(path, text):
        yield from read_supervisord_commands(text)
    elif _is_dockerfile(path):
        yield from read_dockerfile_commands(join_continued_lines(text, separator=""))
    elif path.name.startswith("Procfile"):
        yield from _read_procfile(text, is_manual=path.name != "Procfile")
    elif path.name.startswith(("Makefile", "justfile")) or path.suffix == ".mk":
        yield from _read_recipes(text)
    elif path.suffix == ".ini":
        yield from _read_ini(text)
    elif "celery" in text:
        yield from _read_fields(path, text)


def join_continued_lines(text: str, separator: str = " ") -> Iterator[tuple[int, str]]:
    """Yield each line with its number, joining those that a backslash continues, and skipping comment lines."""
    first_line_number = 0
    parts: list[str] = []
    for number, line in enumerate(text.splitlines(), start=1):
        if line.lstrip().startswith(("#", ";")):
            continue
        if not parts:
            first_line_number = number
        parts.append(line.removesuffix("\\"))
        if not line.endswith("\\"):
            yield first_line_number, separator.join(parts)
            parts = []
    if parts:
        yield first_line_number, separator.join(parts)


def _is_dockerfile(path: Path) -> bool:
    return path.name.startswith("Dockerfile") or path.suffix == ".Dockerfile"


def _is_supervisord_file(path: Path, text: str) -> bool:
    return path.suffix in (".conf", ".ini") and "[program:" in text


def _is_unit(path: Path, texts: Mapping[Path, str]) -> bool:
    if path.suffix == ".conf":
        return any(_is_drop_in(path, unit) for unit in texts)
    return path.suffix == ".service"


def _is_drop_in(path: Path, unit: Path) -> bool:
    """Return whether a file amends a systemd unit, or an instance of it."""
    if (path.suffix, unit.suffix) != (".conf", ".service"):
        return False
    return f"{unit.name}.d" in (path.parent.name, re.sub(r"@.*(?=\.service)", "@", path.parent.name))


def _read_unit(path: Path, texts: Mapping[Path, str], find_file: FileFinder) -> Iterator[ServiceCommand]:
    """Yield the commands of a unit or a drop-in that are in effect when systemd has read both."""
    unit = next((unit for unit in texts if _is_drop_in(path, unit)), path)
    drop_ins = [file for file in texts if _is_drop_in(file, unit)]
    # Separate directories are for separate hosts or instances, so they do not override each other.
    for directory in sorted({file.parent for file in drop_ins}) or [unit.parent]:
        lines = (
            (number if file == path else 0, line)
            for file in (unit, *(file for file in drop_ins if file.parent == directory))
            for number, line in join_continued_lines(texts[file])
        )
        commands = read_systemd_commands(lines, partial(find_file, unit))
        yield from (command for command in commands if command[0])


def _is_named_like_script(path: Path, text: str) -> bool:
    if path.name.startswith(SCRIPT_NAME_PREFIXES) and (not path.suffix or _SHEBANG.match(text)):
        return True
    return path.suffix in (".sh", ".bash")


def _read_script(text: str) -> Iterator[ServiceCommand]:
    script = Service(variables=find_exported_variables(text), is_script=True, is_manual=True)
    for number, line in split_script(expand_command_variables(text)):
        yield number, line, script


def _follow_scripts(commands: dict[Path, list[ServiceCommand]], texts: Mapping[Path, str]) -> None:
    """Mark the commands of each script that a service runs, directly or through other scripts, as that service's."""
    scripts: dict[str, list[_Script]] = {}
    for script in _find_scripts(texts):
        scripts.setdefault(script.name, []).append(script)
    starters: dict[_Script, dict[str, Service]] = {}

    def follow(command: str, at: str, service: Service) -> None:
        names = re.findall(r"[\w.-]+(?![\w./-])", command)
        for script in (script for name in names for script in scripts.get(name, ())):
            if at in starters.setdefault(script, {}):
                continue
            starters[script][at] = Service(name=service.name, replicas=service.replicas)
            for _, line in split_script(script.text):
                follow(line, at, service)

    for path, found in commands.items():
        for number, command, service in found:
            if not service.is_manual:
                follow(command, f"{path}:{number}", service)
    for script, services in starters.items():
        started = [
            (script.written_at or number, line, replace(service, is_manual=False, overrides=services))
            for number, line, service in _read_script(script.text)
        ]
        if script.written_at is None:
            commands[script.path] = started
        else:
            commands[script.path] += started


def _find_scripts(texts: Mapping[Path, str]) -> Iterator[_Script]:
    for path, text in texts.items():
        if _is_named_like_script(path, text) or _SHEBANG.match(text):
            yield _Script(path, path.name, text)
        elif _is_dockerfile(path):
            yield from _find_written_scripts(path, text)


def _find_written_scripts(path: Path, text: str) -> Iterator[_Script]:
    """Yield the text that a Dockerfile writes to a file, with `echo`, `printf` or a here-document."""
    for number, line in join_continued_lines(text, separator=""):
        for printed in _PRINTED_FILE.finditer(line):
            script = printed["text"].replace("\\n", "\n")
            yield _Script(path, Path(printed["file"]).name, script, number)
    for document in _HERE_DOCUMENT.finditer(text):
        number = text.count("\n", 0, document.start()) + 1
        file = document["before"] or document["after"] or ""
        yield _Script(path, Path(file).name, document["text"], number)


def _read_procfile(text: str, *, is_manual: bool) -> Iterator[ServiceCommand]:
    for number, line in join_continued_lines(text):
        yield number, _PROCFILE_LABEL.sub("", line), Service(is_manual=is_manual)


def _read_recipes(text: str) -> Iterator[ServiceCommand]:
    """Yield the indented lines of a Makefile or a justfile."""
    runner = Service(variables=find_exported_variables(text), is_script=True, is_manual=True)
    for number, line in join_continued_lines(expand_command_variables(text)):
        if line.startswith(("\t", " ")):
            yield number, line.lstrip("\t @+-").replace("$$", "$"), runner


def _read_ini(text: str) -> Iterator[ServiceCommand]:
    for number, line in enumerate(text.splitlines(), start=1):
        if command := _INI_COMMAND.match(line):
            yield number, command[1], Service()


def _read_fields(path: Path, text: str) -> Iterator[ServiceCommand]:
    fields = [field for field in _FIELDS if fnmatchcase(path.name, field.file)]
    if not fields:
        return
    try:
        values = list(_walk(_parse_document(path, text), ()))
    except YAMLError, ValueError, RecursionError:
        return
    position = 0
    for key, value in values:
        field = next((field for field in fields if fnmatchcase(key, field.key)), None)
        if field is None or key.endswith(_DESCRIPTIONS):
            continue
        # The parsers do not give positions, so look for the command's words.
        written = re.compile(r"\W+".join(re.findall(r"\w+", value))).search(text, position)
        if written is not None:
            position = written.start() + 1
        number = text.count("\n", 0, position) + 1
        for _, line in split_script(value):
            yield number, line, Service(is_manual=field.is_manual)


def _parse_document(path: Path, text: str) -> Any:
    if path.suffix == ".toml":
        return tomllib.loads(text)
    if path.suffix == ".json":
        return json.loads(text)
    return YAML(typ="safe").load(text)


def _walk(value: object, keys: tuple[str, ...]) -> Iterator[tuple[str, str]]:
    """Yield each text that mentions Celery, with its dotted key. A list of single words is one command."""
    if isinstance(value, dict):
        for key, item in value.items():
            yield from _walk(item, (*keys, str(key)))
    elif isinstance(value, list) and value and isinstance(value[0], str) and " " not in value[0]:
        yield from _walk(shlex.join(map(str, value)), keys)
    elif isinstance(value, list):
        for index, item in enumerate(value):
            yield from _walk(item, (*keys, str(index)))
    elif isinstance(value, str) and "celery" in value:
        yield ".".join(keys), value
