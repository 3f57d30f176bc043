"""The names that scripts, plans, dashboards and API clients use, in the format of a release's surface.json."""

import json
import re
from collections import defaultdict
from collections.abc import Iterator
from importlib.metadata import distribution
from typing import Any

import click

from celeriac.cli.main import cli
from celeriac.console.application import SECTIONS
from celeriac.console.openapi import openapi_document
from celeriac.events import VOCABULARY
from celeriac.observe.metrics.names import COUNTED, DERIVED, READ
from celeriac.plan import json_schema
from released.releases import REPOSITORY

#: The names of each kind. Those under "required" are obligations, so it is a break to add one instead of removing one.
Surface = dict[str, list[str]]
Schema = dict[str, Any]

_ERROR_CODE = re.compile(r"""["']([A-Z]+-[0-9]{3})["' ]""")


def read_surface() -> Surface:
    """Return what the current source offers."""
    collector = _Collector()
    collector.add_command(click.Context(cli), "celeriac")
    collector.add_plan()
    collector.add_monitoring()
    collector.add_package()
    collector.add_console()
    return {kind: sorted(names) for kind, names in collector.names.items()}


def find_breaks(released: Surface, current: Surface) -> Iterator[str]:
    """Yield each released name that is gone, and each new obligation of a released command or table."""
    for kind in sorted(released.keys() - {"required"}):
        for name in sorted(set(released[kind]).difference(current.get(kind, ()))):
            yield f"{name} is gone from the {kind}"
    owners = tuple(f"{owner} needs " for owner in released["commands"] + released["plan keys"])
    for obligation in current["required"]:
        if obligation.startswith(owners) and obligation not in released["required"]:
            yield f"{obligation} now"


class _Collector:
    def __init__(self) -> None:
        self.names: dict[str, set[str]] = defaultdict(set)

    def add_command(self, context: click.Context, path: str) -> None:
        command = context.command
        self.names["commands"].add(path)
        position = 0
        for parameter in command.params:
            if isinstance(parameter, click.Argument):
                position += 1
                self._add_parameter(path, parameter, [f"argument {position}"])
            else:
                self._add_parameter(path, parameter, parameter.opts + parameter.secondary_opts)
        if isinstance(command, click.Group):
            for name in command.list_commands(context):
                self.add_command(click.Context(command.get_command(context, name), context), f"{path} {name}")

    def _add_parameter(self, path: str, parameter: click.Parameter, spellings: list[str]) -> None:
        placeholder = ""
        if isinstance(parameter, click.Option) and not parameter.is_flag:
            placeholder = " VALUE"
        self.names["options"].update(f"{path} {spelling}{placeholder}" for spelling in spellings)
        values = list(getattr(parameter.type, "choices", ()))
        if parameter.multiple or parameter.nargs < 0:
            values.append("several")
        if parameter.envvar:
            values.append(f"from ${parameter.envvar}")
        longest = max(spellings, key=len)
        self.names["option values"].update(f"{path} {longest}: {value}" for value in values)
        if parameter.required:
            self.names["required"].add(f"{path} needs {longest}")

    def add_plan(self) -> None:
        document = json_schema()
        for path, schema in _walk_schema(document, document, "plan"):
            # An environment repeats the keys of the plan.
            if not path.startswith("plan.environments.*."):
                self.names["plan keys"].add(path)
                self.names["plan values"].update(f"{path}: {value}" for value in _accepted_values(schema))
                self.names["required"].update(f"{path} needs {key}" for key in schema.get("required", ()))

    def add_monitoring(self) -> None:
        self.names["events"].update(VOCABULARY)
        for family in (*COUNTED, *READ, *DERIVED):
            name = family.name
            if family.kind == "counter":
                name += "_total"
            self.names["metrics"].add(f"{name} ({family.kind})")
            self.names["metric labels"].update(f"{name}{{{label}}}" for label in family.labels)

    def add_package(self) -> None:
        for path in (REPOSITORY / "src").rglob("*.py"):
            self.names["error codes"].update(_ERROR_CODE.findall(path.read_text()))
        package = distribution("celeriac")
        extras = [f"celeriac[{extra}]" for extra in package.metadata.get_all("Provides-Extra")]
        entry_points = [f"{point.group} {point.name}" for point in package.entry_points]
        self.names["extras and entry points"].update(extras, entry_points)

    def add_console(self) -> None:
        document = openapi_document("shop", "", SECTIONS)
        for path, operations in document["paths"].items():
            # A client never sends the name of a path's parameter.
            pattern = re.sub(r"\{.*?\}", "{}", path)
            for method, operation in operations.items():
                route = f"{method.upper()} {pattern}"
                self.names["console routes"].add(route)
                self.names["console fields"].update(
                    f"{route} {field}" for field in _fields(document, operation)
                )


def _fields(document: Schema, operation: Schema) -> Iterator[str]:
    for parameter in operation.get("parameters", ()):
        if parameter["in"] == "query":
            yield f"?{parameter['name']}"
    bodies = {"takes": operation.get("requestBody", {}), "gives": operation["responses"].get("200", {})}
    for verb, body in bodies.items():
        content = body.get("content", {}).get("application/json", {})
        for path, _ in _walk_schema(document, content.get("schema"), ""):
            if path:
                yield f"{verb} {path}"


def _accepted_values(schema: Schema) -> Iterator[str]:
    types = schema.get("type", [])
    if isinstance(types, str):
        types = [types]
    yield from (f"any {name}" for name in types if name != "null")
    yield from map(json.dumps, schema.get("enum", ()))
    if "const" in schema:
        yield json.dumps(schema["const"])


def _walk_schema(
    document: Schema, schema: object, path: str, followed: frozenset[str] = frozenset()
) -> Iterator[tuple[str, Schema]]:
    """Yield a JSON Schema and all of its parts, each with the path of the value that it describes."""
    if not isinstance(schema, dict):
        return
    yield path, schema
    for suffix, part in _parts(schema):
        yield from _walk_schema(document, part, path + suffix, followed)
    reference = schema.get("$ref")
    if reference is not None and reference not in followed:
        definition = document
        for key in reference.split("/")[1:]:
            definition = definition[key]
        yield from _walk_schema(document, definition, path, followed | {reference})


def _parts(schema: Schema) -> Iterator[tuple[str, object]]:
    yield "[]", schema.get("items")
    yield ".*", schema.get("additionalProperties")
    for name, part in schema.get("properties", {}).items():
        yield f".{name}", part
    for part in schema.get("patternProperties", {}).values():
        yield ".*", part
    for keyword, suffix in {"allOf": "", "anyOf": "", "oneOf": "", "prefixItems": "[]"}.items():
        for part in schema.get(keyword, ()):
            yield suffix, part
