"""Finds the statements before a `call` in a step or a loop's body, which run again after the wait.

Python cannot tell whether a function has a side effect. But a statement that passes the body's data to a function and
discards the result can have no other purpose, unless it logs, checks something or changes that data in place.
"""

from __future__ import annotations

import ast
import inspect
import linecache
import re
from collections.abc import Iterator
from functools import lru_cache
from itertools import dropwhile, takewhile
from types import CodeType, FrameType
from typing import Any, NamedTuple

from celeriac.compat.celery import call_as_task
from celeriac.steps.hosts import uses_steps
from celeriac.steps.scopes import ASYNC, BLOCKING

_FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef)
_EXITS = (ast.Return, ast.Raise, ast.Continue, ast.Break)
#: The frames of these packages surround a body.
_CALLERS = frozenset({"celeriac", "asyncio", "concurrent", "threading"})
_BODY_CALLERS = {BLOCKING.call.__code__, ASYNC.call.__code__, call_as_task.__code__}
_HARMLESS_PACKAGES = frozenset(
    {
        "builtins",
        "asyncio",
        "collections",
        "datetime",
        "decimal",
        "functools",
        "itertools",
        "json",
        "math",
        "re",
    }
    | {"time", "logging", "structlog", "loguru", "sentry_sdk", "opentelemetry", "celery", "celeriac"}
)
_HARMLESS_NAME = re.compile("s|si|signature|update_state|debug|info|warning|error|exception")
_SENDING_NAME = re.compile("delay|apply_async|send_task|send_many|tell")
_CHECKING_NAME = re.compile(
    "_*a?(check|validate|verify|assert|ensure|require|raise|refresh|full_clean|log|print|.*progress).*"
)


class RepeatedWork(NamedTuple):
    """A function call that runs again. `is_certain` means that it has run, and is there only for its effect."""

    function: str
    place: str
    is_certain: bool


class _Candidate(NamedTuple):
    path: tuple[str, ...]
    line: int
    is_for_effect: bool
    #: The local variables that the statement uses.
    variables: frozenset[str]


def find_repeated_work(coroutine: Any) -> RepeatedWork | None:
    """Return the clearest such call in the functions between the caller and its step or loop.

    Args:
        coroutine: The task's own, in which the body is waiting if it has passed the call to `gather`.
    """
    stack, awaiting = [], []
    frame = inspect.currentframe()
    while frame is not None and _package_of(frame) not in _CALLERS - {"celeriac"}:
        stack.append(frame)
        frame = frame.f_back
    while inspect.iscoroutine(coroutine) and coroutine.cr_frame is not None:
        awaiting.append(coroutine.cr_frame)
        coroutine = coroutine.cr_await
    found = [
        work for frame in _body_frames(stack) or _body_frames(awaiting[::-1]) for work in _work_before(frame)
    ]
    return max(found, key=lambda work: work.is_certain, default=None)


def _package_of(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__")).partition(".")[0]


def _body_frames(frames: list[FrameType]) -> list[FrameType]:
    """Return the application's innermost frames, if a step or a loop has called them."""
    outer = list(dropwhile(lambda frame: _package_of(frame) in _CALLERS, frames))
    body = list(takewhile(lambda frame: _package_of(frame) not in _CALLERS, outer))
    callers = {frame.f_code for frame in outer[len(body) :][:1]}
    return body if callers & _BODY_CALLERS else []


def _work_before(frame: FrameType) -> Iterator[RepeatedWork]:
    code = frame.f_code
    for path, line, is_for_effect, variables in _candidates(code, frame.f_lineno):
        names = {**frame.f_builtins, **frame.f_globals, **frame.f_locals}
        if path[0] not in names or _HARMLESS_NAME.fullmatch(path[-1]):
            continue
        root = names[path[0]]
        is_named = inspect.isroutine(root) or inspect.isclass(root)
        module = root.__name__ if inspect.ismodule(root) else (root if is_named else type(root)).__module__
        is_harmless = str(module).partition(".")[0] in _HARMLESS_PACKAGES and not _SENDING_NAME.fullmatch(
            path[-1]
        )
        is_shared = type(root) in (list, dict, set) and path[0] not in (*code.co_varnames, *code.co_cellvars)
        if (is_harmless and not (is_shared and is_for_effect)) or (
            inspect.isfunction(root) and uses_steps(root)
        ):
            continue
        may_change_data = any(isinstance(names.get(name), list | dict | set) for name in variables)
        may_be_harmless = is_harmless or may_change_data or _CHECKING_NAME.fullmatch(path[-1])
        is_certain = is_for_effect and (not may_be_harmless or bool(_SENDING_NAME.fullmatch(path[-1])))
        yield RepeatedWork(".".join(path), f"{code.co_filename}:{line}", is_certain)


@lru_cache(maxsize=1024)
def _candidates(code: CodeType, line: int) -> list[_Candidate]:
    """Return the calls in the statements of a function that precede a line. Without its source, there are none."""
    try:
        module = ast.parse("".join(linecache.getlines(code.co_filename)))
    except (SyntaxError, ValueError):
        return []
    for node in ast.walk(module):
        if not isinstance(node, _FUNCTIONS) or node.name != code.co_name:
            continue
        if min(part.lineno for part in (node, *node.decorator_list)) == code.co_firstlineno:
            variables = {*code.co_varnames, *code.co_cellvars}
            return list(_calls_before(node.body, line, variables, has_run=True))
    return []


def _calls_before(
    block: list[ast.stmt], line: int, variables: set[str], *, has_run: bool
) -> Iterator[_Candidate]:
    for statement in takewhile(lambda statement: statement.lineno <= line, block):
        if isinstance(statement, ast.Expr | ast.Assign | ast.AnnAssign | ast.AugAssign):
            if statement.value is not None and (statement.end_lineno or line) < line:
                used = (
                    frozenset(node.id for node in ast.walk(statement) if isinstance(node, ast.Name))
                    & variables
                )
                is_for_effect = has_run and bool(used) and isinstance(statement, ast.Expr)
                yield from (
                    _Candidate(path, statement.lineno, is_for_effect, used)
                    for path in _callees(statement.value)
                )
        elif not isinstance(statement, (*_FUNCTIONS, ast.ClassDef)):
            yield from _calls_in_blocks(statement, line, variables, has_run=has_run)


def _calls_in_blocks(
    statement: ast.stmt, line: int, variables: set[str], *, has_run: bool
) -> Iterator[_Candidate]:
    parts = [statement, *getattr(statement, "handlers", ()), *getattr(statement, "cases", ())]
    blocks = [
        block
        for part in parts
        for name in ("body", "orelse", "finalbody")
        if (block := getattr(part, name, ()))
    ]
    is_finished = (statement.end_lineno or line) < line
    for block in blocks:
        if block[0].lineno <= line <= block[-1].end_lineno:
            yield from _calls_before(block, line, variables, has_run=has_run)
        elif is_finished and not isinstance(block[-1], _EXITS):
            is_unconditional = (
                isinstance(statement, ast.With | ast.AsyncWith | ast.Try) and block is statement.body
            )
            yield from _calls_before(block, line, variables, has_run=has_run and is_unconditional)


def _callees(value: ast.expr) -> Iterator[tuple[str, ...]]:
    """Yield the dotted name with which an expression's outermost call starts: `a.b` for `a.b(c()).d()`."""
    if isinstance(value, ast.IfExp):
        yield from (*_callees(value.body), *_callees(value.orelse))
    elif isinstance(value, ast.Await):
        yield from _callees(value.value)
    elif isinstance(value, ast.Call):
        node, names = value.func, list[str]()
        while isinstance(node, ast.Attribute):
            names.insert(0, node.attr)
            node = node.value
        if isinstance(node, ast.Name):
            yield node.id, *names
        else:
            sending = [name for name in names if _SENDING_NAME.fullmatch(name)]
            yield from ((*path, *sending) for path in _callees(node))
