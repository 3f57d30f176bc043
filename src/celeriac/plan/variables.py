"""Expansion of `${VAR}` and `${VAR:-default}` in plan values."""

import re
from collections.abc import Iterable, Mapping
from typing import Any

from celeriac.errors import PlanError
from celeriac.plan.locations import CELERIAC_TABLE_KEYS
from celeriac.plan.model import Variable
from celeriac.plan.report import PlanPath, ProblemReport, truncate_text
from celeriac.system.patterns import LazyPattern

#: `$${` is an escaped `${`. A default extends to the next closing brace. An unclosed reference is consumed in full,
#: because rescanning it would be slow for long strings.
_REFERENCE = LazyPattern(
    r"\$\$\{|\$\{(?:(?P<name>[A-Za-z_][A-Za-z0-9_]*+)(?::-(?P<default>[^}]*+))?(?P<end>\})?)?"
)


#: Keys whose value is a secret, or a URL that may contain a password.
_SECRET_KEYS = frozenset(
    (
        "broker",
        "results",
        "state",
        "coordination",
        "needs",
        "auth",
        "broker_api",
        "dsn",
        "notify",
        "heartbeat",
        "keys",
        "signing_key",
        "database",
    )
)


class VariableExpandedString(str):
    """A string with expanded variables. `reference` is the unexpanded text, which is safe to show in errors."""

    __slots__ = ("reference",)
    reference: str

    def __new__(cls, text: str, reference: str) -> VariableExpandedString:
        expanded = super().__new__(cls, text)
        expanded.reference = truncate_text(reference)
        return expanded


class UnresolvedVariableString(VariableExpandedString):
    """A string with an unset or malformed variable reference."""

    __slots__ = ()


def expand_variables(
    value: Any, environ: Mapping[str, str], path: PlanPath, report: ProblemReport | None
) -> Any:
    """Expand variables in all strings within `value`, except for keys.

    As in a shell, the default also applies to an empty variable. Unset and malformed references are left unchanged,
    and are added to `report` if one is given.
    """
    if isinstance(value, str):
        return _expand_variables_in_string(value, environ, path, report)
    if isinstance(value, list):
        return [expand_variables(item, environ, (*path, index), report) for index, item in enumerate(value)]
    if isinstance(value, dict):
        return {key: expand_variables(item, environ, (*path, key), report) for key, item in value.items()}
    return value


def reject_carriage_return_or_bom_in_variables(environ: Mapping[str, str], names: Iterable[str]) -> None:
    """Raise PlanError if a variable has a carriage return or byte-order mark from a Windows `.env` file."""
    names_with_bom = {name.removeprefix("\ufeff") for name in environ if name.startswith("\ufeff")}
    for name in names:
        if environ.get(name, "").endswith("\r"):
            found = "ends with a carriage return"
        elif name in names_with_bom:
            found = "is set with a byte-order mark before its name, so it is not recognized"
        else:
            continue
        raise PlanError(
            "PLAN-028",
            f"the variable {name} {found}.",
            at="the environment",
            fix="save the file that sets it (such as .env) as UTF-8 without a byte-order mark and with Unix "
            "line endings",
        )


def find_referenced_variables(values: Mapping[str, Any]) -> tuple[Variable, ...]:
    """Return the variables that the values of a plan refer to, each once, in the order of the plan."""
    found: dict[str, Variable] = {}

    def scan_value_for_variables(value: Any, path: PlanPath) -> None:
        if isinstance(value, dict):
            for key, item in value.items():
                scan_value_for_variables(item, (*path, key))
        elif isinstance(value, list):
            for item in value:
                scan_value_for_variables(item, path)
        elif isinstance(value, str):
            for reference in _REFERENCE.finditer(value):
                if reference["name"] and reference["end"]:
                    record_variable_use(
                        reference["name"], reference["default"], path, whole=reference[0] == value
                    )

    def record_variable_use(name: str, default: str | None, path: PlanPath, *, whole: bool) -> None:
        previous = found.get(name, Variable(name=name, default=default))
        found[name] = Variable(
            name=name,
            default=default if previous.default == default else None,
            required=previous.required or default is None,
            at=tuple(dict.fromkeys((*previous.at, _format_plan_key_path(path)))),
            secret=previous.secret or bool(path and path[-1] in _SECRET_KEYS),
            whole=previous.whole and whole,
        )

    scan_value_for_variables(dict(values), ())
    return tuple(found.values())


def _format_plan_key_path(path: PlanPath) -> str:
    table = ("celeriac",) if path[0] in CELERIAC_TABLE_KEYS else path[:-1]
    return f"[{'.'.join(map(str, table))}].{path[-1]}"


def _expand_variables_in_string(
    text: str, environ: Mapping[str, str], path: PlanPath, report: ProblemReport | None
) -> str:
    if "${" not in text:
        return text
    missing: list[str] = []
    malformed: list[int] = []

    def substitute_variable(found: re.Match[str]) -> str:
        if found[0] == "$${":
            return "${"
        name, default = found["name"], found["default"]
        if name is None or found["end"] is None:
            malformed.append(found.start())
            return found[0]
        value = environ.get(name)
        if value or (value is not None and default is None):
            return value
        if default is None:
            missing.append(name)
            return found[0]
        return default

    expanded = _REFERENCE.sub(substitute_variable, text)
    if report and malformed:
        report.add(
            path,
            "PLAN-008",
            f'"{truncate_text(text[malformed[0] :])}" is not a valid variable reference.',
            fix="write ${NAME} or ${NAME:-default}, or $${ for a literal ${",
        )
    elif report and missing:
        name = truncate_text(missing[0])
        report.add(
            path,
            "PLAN-007",
            f"the variable {name} is not set and has no default.",
            fix=f"set {name}, or write ${{{name}:-default}}",
        )
    return (UnresolvedVariableString if missing or malformed else VariableExpandedString)(expanded, text)
