"""Compares stored task calls with the code of an app."""

import inspect
from collections.abc import Iterator, Mapping, Sequence
from difflib import get_close_matches
from functools import lru_cache, partial
from typing import Any, NamedTuple

from celery import Celery, Task
from celery.utils.functional import arity_greater, head_from_fun
lazy from pydantic import ValidationError

from celeriac.app.pending_stores.revoking import to_kombu_message
from celeriac.deadletters import DecodedCall, Letter
from celeriac.doctor.release_checks.manifests import binding_error
from celeriac.errors import WrongCall
from celeriac.internals.sending import describe_argument_mismatch
from celeriac.internals.validation import find_pydantic_validator
from celeriac.message.arguments import declared_signature
from celeriac.message.codec import body_to_bytes
from celeriac.pending import StoredMessage
from celeriac.protocols import BoundTask
from celeriac.tasks.batched import is_batched, require_single_call_argument
from celeriac.tasks.pickled import pickle_mismatch

#: Stands for an argument that a workflow supplies later, such as the result of the previous step.
_RESULT = sentinel("_RESULT")
#: Stands for the arguments that Celery passes to an errback, which depend on the errback's signature.
_FAILURE = sentinel("_FAILURE")
#: Celery's tasks that call another task for each item of a list.
_MAPS = ("celery.map", "celery.starmap", "celery.chunks")


class Call(NamedTuple):
    """A call that is pending, or that a workflow will make later.

    Attributes:
        args: The positional arguments, or None if the arguments are unknown.
        queue: The queue, if it has already been chosen.
    """

    task: str
    args: Sequence[object] | None = None
    kwargs: Mapping[str, object] = {}
    queue: str | None = None


def as_letter(stored: StoredMessage) -> Letter:
    """Return a pending message in the form that `decode_call` reads."""
    message = to_kombu_message(stored)
    body = body_to_bytes(message.body)
    return Letter(
        id="",
        reason="",
        died_at=0.0,
        queue=stored.queue,
        body=body,
        content_type=stored.content_type,
        content_encoding=stored.content_encoding,
        headers=dict(stored.headers),
        properties=dict(stored.properties),
        task=stored.headers.get("task"),
        task_id=stored.headers.get("id"),
    )


def later_calls(call: DecodedCall) -> Iterator[Call]:
    """Yield the calls that a message's workflow makes in a map, a chain, a chord's body or a callback."""
    embed = call.embed
    if call.task in _MAPS:
        yield from _mapped_calls(call.task, call.kwargs)
    for step in (*_as_list(embed.get("chain")), *_as_list(embed.get("callbacks")), embed.get("chord")):
        yield from _calls_in_signature(step, [_RESULT])
    for errback in _as_list(embed.get("errbacks")):
        yield from _calls_in_signature(errback, [_FAILURE])


def _mapped_calls(name: str, kwargs: Mapping[str, object]) -> Iterator[Call]:
    if isinstance(task := _as_dict(kwargs.get("task")).get("task"), str):
        for item in _as_list(kwargs.get("it")):
            is_spread = name != "celery.map"
            yield Call(task, (item if isinstance(item, list | tuple) else None) if is_spread else [item])


def actual_arguments(task: BoundTask, call: Call) -> Sequence[object] | None:
    """Return the positional arguments that a task will receive, or None if they are unknown."""
    if not call.args or call.args[0] is not _FAILURE:
        return call.args
    by_id, in_full = [_RESULT, *call.args[1:]], [_RESULT, _RESULT, _RESULT, *call.args[1:]]
    header = getattr(task, "__header__", None)
    if header is None or isinstance(header, partial) or not arity_greater(header, 1):
        return by_id
    # Celery's versions differ in whether the errback's own arguments count towards its arity.
    has_own = len(call.args) > 1 or call.kwargs
    return by_id if has_own and argument_mismatch(task, in_full, call.kwargs) else in_full


def _calls_in_signature(signature: object, leading: list[Any] | None) -> Iterator[Call]:
    """Yield the calls of a serialized signature. `leading` is prepended to its arguments, and None if unknown."""
    if not (isinstance(signature, dict) and isinstance(signature.get("task"), str)):
        return
    args = _as_list(signature.get("args"))
    kwargs = _as_dict(signature.get("kwargs"))
    options = _as_dict(signature.get("options"))
    # How a workflow passes on its own arguments differs between versions of Celery.
    is_unknown = args or signature.get("immutable") or kwargs.get("kwargs") or leading == [_FAILURE]
    passed_on = None if is_unknown else leading
    parts: list[tuple[object, list[Any] | None]] = [
        *((link, [_RESULT]) for link in _as_list(options.get("link"))),
        *((link, [_FAILURE]) for link in _as_list(options.get("link_error"))),
    ]
    match signature.get("subtask_type"):
        case "chain":
            steps = _as_list(kwargs.get("tasks"))
            parts += [(first, passed_on) for first in steps[:1]]
            parts += [(later, [_RESULT]) for later in steps[1:]]
        case "group":
            parts += [(member, passed_on) for member in _as_list(kwargs.get("tasks"))]
        case "chord":
            parts += [(member, passed_on) for member in _as_list(kwargs.get("header"))]
            parts.append((kwargs.get("body"), [_RESULT]))
        case "xmap" | "xstarmap" | "chunks":
            yield from _mapped_calls(signature["task"], kwargs)
        case _:
            if leading is None:
                all_args = None
            elif signature.get("immutable"):
                all_args = list(args)
            else:
                all_args = [*leading, *args]
            queue = options.get("queue")
            if not isinstance(queue, str):
                queue = None
            yield Call(signature["task"], all_args, kwargs, queue)
    for part, supplied in parts:
        yield from _calls_in_signature(part, supplied)


def _as_list(value: object) -> list[object]:
    if isinstance(value, dict):
        return [value]
    return list(value) if isinstance(value, list | tuple) else []


def _as_dict(value: object) -> dict[str, object]:
    return value if isinstance(value, dict) else {}


def can_check_arguments(task: Any) -> bool:
    """Return False if a task has turned off Celery's argument check, or may change its arguments in `__call__`."""
    return bool(task.typing) and task.__class__.__call__ is Task.__call__


def argument_doubt(task: BoundTask, args: Sequence[object], kwargs: Mapping[str, object]) -> str | None:
    """Return why a call without an `argument_mismatch` may still be rejected, or None if it is certain to fit."""
    if can_check_arguments(task) and is_batched(getattr(task, "policy", None)):
        return None
    if (signature := declared_signature(task)) is None:
        return "its signature cannot be inspected"
    if reason := binding_error(signature, args, dict(kwargs)):
        return f"they fit only if a decorator or a base class changes them ({reason})"
    if _awaits_result(args) and find_pydantic_validator(task.__class__):
        return "it validates a result that does not exist yet"
    return _model_mismatch(task, args, kwargs) if not can_check_arguments(task) else None


def _awaits_result(args: Sequence[object]) -> bool:
    return any(argument is _RESULT for argument in args)


def _model_mismatch(task: BoundTask, args: Sequence[object], kwargs: Mapping[str, object]) -> str | None:
    validate = find_pydantic_validator(task.__class__)
    if validate is None or _awaits_result(args):
        return None
    try:
        validate(*args, **kwargs)
    except ValidationError as invalid:
        # The message may quote the argument.
        first = invalid.errors()[0]
        return f"{'.'.join(map(str, (invalid.title, *first['loc'])))} fails validation ({first['type']})"
    except Exception as error:  # A validator is the application's own code.
        signature = declared_signature(task)
        return (
            signature and binding_error(signature, args, dict(kwargs))
        ) or f"a validator raises {type(error).__name__}"
    return None


def argument_mismatch(task: BoundTask, args: Sequence[object], kwargs: Mapping[str, object]) -> str | None:
    """Return why a task's function would reject these arguments, or None if it would not."""
    if reason := pickle_mismatch(task, args, kwargs):
        return reason
    if not can_check_arguments(task):
        return None
    if is_batched(getattr(task, "policy", None)):
        try:
            args, kwargs = [[require_single_call_argument(task, args, kwargs)]], {}
        except WrongCall as error:
            return error.message
    if hasattr(task, "__header__"):
        return describe_argument_mismatch(task, args, kwargs) or _model_mismatch(task, args, kwargs)
    # Celery does not check the calls of a task that is written as a class.
    try:
        _class_argument_check(task.__class__)(*args, **kwargs)
    except TypeError as error:
        return str(error)
    return None


@lru_cache(256)
def _class_argument_check(task_class: Any) -> Any:
    return head_from_fun(task_class.run, bound=inspect.isfunction(inspect.getattr_static(task_class, "run")))


def likely_new_name(app: Celery, name: str) -> str | None:
    """Return the registered task that an unknown one was most likely renamed to, or None if there is no good guess."""
    known = sorted(each for each in app.tasks if not each.startswith(("celery.", "celeriac.")))
    module, _, function = name.rpartition(".")
    moved = [each for each in known if each.rpartition(".")[2] == function]
    if moved:
        return get_close_matches(name, moved, n=1, cutoff=0)[0]
    # Compare only the last parts, because all tasks of a module have similar full names.
    siblings = {each.rpartition(".")[2]: each for each in known if each.rpartition(".")[0] == module}
    return next((siblings[close] for close in get_close_matches(function, siblings, n=1)), None)
