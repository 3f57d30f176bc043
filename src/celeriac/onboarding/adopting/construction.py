"""Finds the statement of a project that constructs a Celery app, by watching the app's import."""

import ast
import inspect
import sysconfig
from collections.abc import Iterator
from contextlib import suppress
from functools import wraps
from pathlib import Path
from types import FrameType
from typing import Any, NamedTuple

import msgspec
from celery import Celery

_MODULE = "<module>"
_DEFINITIONS = (ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef)


class Construction(msgspec.Struct, frozen=True, kw_only=True):
    """The innermost statement of the project that assigns a new app.

    Attributes:
        file: The file that contains the statement.
        variable: What the statement assigns the app to, such as `app` or `self.celery`.
        function: The function that contains the statement, or None at module level.
        after_line: In a function, the last line that configures the app.
        indent: In a function, the statement's indentation.
        hidden_at: The file and line of an inner call in another file, which constructs the app without assigning it.
    """

    file: str
    variable: str
    function: str | None = None
    after_line: int | None = None
    indent: str = ""
    hidden_at: str | None = None


class _Call(NamedTuple):
    """A frame, and the line that it was running while an app was constructed."""

    frame: FrameType
    line: int


def is_editable(file: str | None) -> bool:
    """Return whether a file belongs to the project, and not to an installed package."""
    return file is not None and {"site-packages", "dist-packages"}.isdisjoint(Path(file).parts)


class ConstructionLog:
    """Records the calls that construct each Celery app in this process, from now on."""

    def __init__(self) -> None:
        self._calls: dict[Celery, list[_Call]] = {}
        construct = Celery.__init__

        @wraps(construct)
        def record_and_construct(app: Celery, *args: Any, **kwargs: Any) -> None:
            self._calls[app] = list(_find_project_calls(app))
            construct(app, *args, **kwargs)

        Celery.__init__ = record_and_construct  # type: ignore[method-assign, assignment]

    def find(self, app: Celery) -> Construction | None:
        """Return where the project assigns an app, or None if no statement of the project does."""
        calls = self._calls.get(app, [])
        for call in calls:
            construction = _read_assignment(call, app)
            if construction is None:
                continue
            inner_file = calls[0].frame.f_code.co_filename
            if inner_file == construction.file:
                return construction
            return msgspec.structs.replace(construction, hidden_at=f"{inner_file}:{calls[0].line}")
        return None


def _find_project_calls(app: Celery) -> Iterator[_Call]:
    """Yield the project's frames from the innermost outwards, as far as the module that is being imported."""
    frame = inspect.currentframe()
    while frame is not None:
        file = frame.f_code.co_filename
        is_library = file.startswith(("<", sysconfig.get_path("stdlib"))) or not is_editable(file)
        is_own = frame.f_globals.get("__name__", "").startswith("celeriac.")
        is_subclass = frame.f_code.co_name == "__init__" and frame.f_locals.get("self") is app
        if not (is_library or is_own or is_subclass):
            yield _Call(frame, frame.f_lineno)
        if frame.f_code.co_name == _MODULE:
            return
        frame = frame.f_back


def _read_assignment(call: _Call, app: Celery) -> Construction | None:
    code = call.frame.f_code
    try:
        source = Path(code.co_filename).read_bytes()
        tree = ast.parse(source)
    except OSError, SyntaxError, ValueError:
        return None
    for statement, following in _find_assignments_at(tree, call.line):
        targets = statement.targets if isinstance(statement, ast.Assign) else [statement.target]
        variable = next((name for name in map(ast.unparse, targets) if _holds(call.frame, name, app)), None)
        if variable is None:
            continue
        if code.co_name == _MODULE:
            return Construction(file=code.co_filename, variable=variable)
        return Construction(
            file=code.co_filename,
            variable=variable,
            function=code.co_qualname,
            after_line=_find_last_use(variable, statement, following).end_lineno,
            indent=source.splitlines()[statement.lineno - 1][: statement.col_offset].decode(errors="replace"),
        )
    return None


def _find_assignments_at(
    tree: ast.Module, line: int
) -> Iterator[tuple[ast.Assign | ast.AnnAssign, list[ast.stmt]]]:
    """Yield each assignment that covers a line, with the statements that follow it in its block."""
    for node in ast.walk(tree):
        for _, block in ast.iter_fields(node):
            if not isinstance(block, list):
                continue
            for index, statement in enumerate(block):
                if not isinstance(statement, ast.Assign | ast.AnnAssign):
                    continue
                if statement.lineno <= line <= (statement.end_lineno or statement.lineno):
                    yield statement, block[index + 1 :]


def _holds(frame: FrameType, expression: str, app: Celery) -> bool:
    with suppress(Exception):  # An attribute or an item can run any code of the project.
        return eval(expression, frame.f_globals, frame.f_locals) is app  # noqa: S307 - the project's own source
    return False


def _find_last_use(variable: str, assignment: ast.stmt, following: list[ast.stmt]) -> ast.stmt:
    """Return the last statement that uses a variable, before any that can return."""
    last = assignment
    for statement in following:
        if _can_return(statement):
            break
        if any(isinstance(node, ast.expr) and ast.unparse(node) == variable for node in ast.walk(statement)):
            last = statement
    return last


def _can_return(node: ast.AST) -> bool:
    if isinstance(node, _DEFINITIONS):
        return False
    return isinstance(node, ast.Return) or any(map(_can_return, ast.iter_child_nodes(node)))
