"""Formatting of locations in a plan for error messages, as lines of a file or as Python expressions."""

import os
from collections.abc import Callable, Iterator
from pathlib import Path

import msgspec

from celeriac.internals.python import cached_property
from celeriac.plan.report import PlanLocations, PlanPath
from celeriac.system.patterns import LazyPattern

#: The keys that belong in the `[celeriac]` table of `celeriac.toml`.
CELERIAC_TABLE_KEYS = (
    "name",
    "app",
    "imports",
    "django_settings",
    "broker",
    "broker_api",
    "results",
    "state",
    "redact_logs",
    "keep_audit",
    "keep_events",
    "keep_keys",
    "keep_outcomes",
    "coordination",
    "needs",
    "needs_within",
)
SECTIONS = (
    "queues",
    "pools",
    "tasks",
    "limits",
    "schedules",
    "celery",
    "sending",
    "security",
    "payloads",
    "letters",
    "records",
    "beat",
    "metrics",
    "console",
    "logs",
    "tracing",
    "sentry",
    "flower",
    "flowers",
    "deploy",
    "alerts",
)
#: Sections that contain named tables, such as `[queues.emails]`.
_SECTIONS_WITH_NAMED_TABLES = {"queues", "pools", "tasks", "limits", "schedules", "flowers"}
_BARE_KEY = LazyPattern(r"[A-Za-z0-9_-]+\Z")


class PlanFileLayout(msgspec.Struct, frozen=True):
    """The position of a plan within its file.

    `celeriac.toml` has a `[celeriac]` table next to the other sections. `pyproject.toml` nests the whole plan under
    `[tool.celeriac]`.

    Attributes:
        table: The path of the table that contains the whole plan.
        head: The path, within that table, of the table that contains the keys in `CELERIAC_TABLE_KEYS`.
    """

    table: tuple[str, ...]
    head: tuple[str, ...]

    def to_toml_key_path(self, path: PlanPath, environment: str | None = None) -> PlanPath:
        """Convert a plan path to a TOML key path, in the base plan or in an environment's overrides."""
        environment_prefix = ("environments", environment) if environment else ()
        head = self.head if path and path[0] in CELERIAC_TABLE_KEYS else ()
        return (*self.table, *environment_prefix, *head, *path)

    def table_header_depth(self, path: PlanPath, environment: str | None = None) -> int:
        """Return how many leading keys of a path are written inside the `[table.header]` brackets."""
        outer = len(self.table) + (2 if environment else 0)
        if path and path[0] in CELERIAC_TABLE_KEYS:
            return outer + len(self.head)
        if path[:2] == ("security", "senders"):
            return outer + 3
        if path and path[0] in {*SECTIONS, "celeriac"} - _SECTIONS_WITH_NAMED_TABLES:
            return outer + 1
        # A single key is either a section name or a misplaced top-level key.
        return outer + (0 if len(path) == 1 and path[0] not in SECTIONS else 2)


CELERIAC_TOML = PlanFileLayout(table=(), head=("celeriac",))
PYPROJECT_TOML = PlanFileLayout(table=("tool", "celeriac"), head=())


def layout_for_file_name(source: Path) -> PlanFileLayout:
    """Return the layout that a file's name implies."""
    return PYPROJECT_TOML if source.name == "pyproject.toml" else CELERIAC_TOML


class PlanFileLocations:
    """Locations in a plan file, with line numbers.

    `lines` returns the line number of each TOML key path. It is called once, when the first problem is found.
    """

    def __init__(
        self,
        source: Path,
        layout: PlanFileLayout,
        lines: Callable[[], dict[PlanPath, int]],
        environment: str | None = None,
    ) -> None:
        self._source = source
        self._layout = layout
        self._read_lines = lines
        self._environment = environment

    @cached_property
    def _line_numbers_by_key_path(self) -> dict[PlanPath, int]:
        return self._read_lines()

    def format_location(self, path: PlanPath) -> str:
        line, environment = self._find_defining_line_and_environment(path)
        file_path = self._layout.to_toml_key_path(path, environment)
        header_depth = self._layout.table_header_depth(path, environment)
        label = _format_key_path([key for key in file_path if isinstance(key, str)], header_depth)
        file_and_line = (
            f"{format_path_for_display(self._source)}:{line}"
            if line
            else format_path_for_display(self._source)
        )
        return f"{file_and_line}, {label}" if label else file_and_line

    def line_number_for_sorting(self, path: PlanPath) -> int:
        return self._find_defining_line_and_environment(path)[0]

    def _find_defining_line_and_environment(self, path: PlanPath) -> tuple[int, str | None]:
        """Return the line and environment that define a path, or its nearest ancestor if the path is absent."""
        # For an exact match, prefer the environment's override. For a missing key, prefer the base plan's table.
        environments = dict.fromkeys((self._environment, None))
        for length in range(len(path), 0, -1):
            preferred = environments if length == len(path) else reversed(environments)
            for environment in preferred:
                line = self._line_numbers_by_key_path.get(
                    self._layout.to_toml_key_path(path[:length], environment)
                )
                if line:
                    return line, environment
        return 0, None


class PythonPlanLocations:
    """Locations in a plan that was built in Python."""

    def __init__(self, owner: str = "Plan") -> None:
        self._owner = owner

    def format_location(self, path: PlanPath) -> str:
        return "".join([self._owner, *_key_path_as_python_accessors(path)])

    def line_number_for_sorting(self, path: PlanPath) -> int:
        return 0


class TaskPolicyLocations:
    """Locations in the policies that tasks declare in code. Any other path is located in the plan."""

    def __init__(self, in_plan: PlanLocations) -> None:
        self._in_plan = in_plan

    def format_location(self, path: PlanPath) -> str:
        if len(path) < 2 or path[0] != "tasks":
            return self._in_plan.format_location(path)
        return "".join([f"the policy of {path[1]}, Policy", *_key_path_as_python_accessors(path[2:])])

    def line_number_for_sorting(self, path: PlanPath) -> int:
        return 0


def absolute_path(path: str | Path) -> Path:
    """Return an absolute path without `..` components. Symbolic links are not resolved."""
    try:
        return Path(os.path.abspath(path))  # noqa: PTH100 - resolve() follows links, absolute() keeps `..`
    except OSError:
        # The working directory has been deleted.
        return Path(path)


def format_path_for_display(source: Path) -> str:
    """Format a path for display, relative to the working directory if it is inside it."""
    try:
        return str(source.relative_to(Path.cwd()))
    except ValueError, OSError:
        return str(source)


def _key_path_as_python_accessors(path: PlanPath) -> Iterator[str]:
    is_entry_name = False
    for key in path:
        if isinstance(key, int):
            yield f"[{key}]"
        elif is_entry_name:
            yield f'["{key}"]'
        else:
            yield f".{key}"
        is_entry_name = key in {*_SECTIONS_WITH_NAMED_TABLES, "kwargs"} and not is_entry_name


def _format_key_path(keys: list[str], header_depth: int) -> str:
    """Format keys as `[table.name].key`."""
    if not keys:
        return ""
    quoted = [key if _BARE_KEY.match(key) else f'"{key}"' for key in keys]
    inside, after = quoted[:header_depth], quoted[header_depth:]
    return ".".join([f"[{'.'.join(inside)}]" if inside else "", *after]).lstrip(".")
