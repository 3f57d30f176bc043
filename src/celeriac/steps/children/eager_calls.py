"""Runs the tasks of a `call` in this process, with the outcome that a worker would give it.

Celery's own `apply().get()` hides an exception that it cannot pickle, and depends on a flag that all threads share.
"""

from contextvars import ContextVar
from typing import Any

from celery import states
from celery.canvas import Signature, group
from celery.utils.serialization import get_pickleable_exception

from celeriac.internals.celery import CHAIN, CHORD
from celeriac.steps.children.canvas import Layout, map_layout
from celeriac.steps.children.reports import missing_result_error

#: While `run_here` applies a task: the exceptions that its function has raised.
RAISED_HERE: ContextVar[list[BaseException] | None] = ContextVar("celeriac-raised-here", default=None)


def run_here(part: Signature, args: tuple[object, ...] = ()) -> object:
    """Run a part of a `Workflow`, and return its result. `args` holds the result of the part before it."""
    if not isinstance(part, CHAIN | CHORD | group):
        return _apply(part, args)
    if isinstance(part, group):
        return _run_members(part, _arguments_of(part, args))
    return run_here(*_run_up_to_last(part, args))


def gather_here(part: Signature, layout: Layout, args: tuple[object, ...] = ()) -> object:
    """Like `run_here`, but return an exception in the place of each result that it has prevented."""
    try:
        if isinstance(layout, int):
            return run_here(part, args)
        if isinstance(part, group):
            members = zip(part.tasks, layout, strict=True)
            return [gather_here(member, inner, _arguments_of(part, args)) for member, inner in members]
        last, args = _run_up_to_last(part, args)
    except Exception as error:
        return _fill(layout, error)
    return gather_here(last, layout, args)


def _fill(layout: Layout, error: Exception) -> object:
    return map_layout(layout, lambda _: error)


def _arguments_of(part: Signature, args: tuple[object, ...]) -> tuple[object, ...]:
    return tuple(part.args) if part.immutable else (*args, *part.args)


def _run_up_to_last(part: Any, args: tuple[Any, ...]) -> tuple[Signature, tuple[object, ...]]:
    """Run all but the last step of a chain, or the header of a chord. Return what is left, and its arguments."""
    args = _arguments_of(part, args)
    if isinstance(part, CHORD):
        return part.body, (_run_members(part, args),)
    for step in part.tasks[:-1]:
        args = (run_here(step, args),)
    return part.tasks[-1], args


def _run_members(part: Any, args: tuple[object, ...]) -> list[object]:
    values, errors = [], []
    for member in part.tasks:
        try:
            values.append(run_here(member, args))
        except Exception as error:
            errors.append(error)
    if errors:
        raise errors[0]
    return values


def _apply(signature: Signature, args: tuple[object, ...]) -> object:
    raised: list[BaseException] = []
    token = RAISED_HERE.set(raised)
    try:
        result = signature.apply(args)
    finally:
        RAISED_HERE.reset(token)
    if result.state == states.SUCCESS:
        return result.result
    if result.state != states.FAILURE:
        raise missing_result_error(result.id)
    is_own = raised and type(get_pickleable_exception(raised[-1])) is type(result.result)
    raise raised[-1] if is_own else result.result
