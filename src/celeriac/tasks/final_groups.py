"""Makes whatever follows a workflow wait for the group in which that ends.

Celery turns a group into a chord if a step follows it, but overlooks a group that is the body of another chord, as in
`first | second | third`. Each member of the second group would then send the third. It also overlooks most groups at
the end of a replacement, so the replaced task would get no result, or that of one member.
"""

from collections.abc import Mapping
from typing import Any

from celery.canvas import Signature, group, maybe_signature
from celery.utils.functional import maybe_list

from celeriac.internals.celery import CHAIN, CHORD
from celeriac.message.canvas import errbacks_of_chord_body
from celeriac.protocols import BoundTask, Options


def prepare_chord(chord: Any, options: Options) -> Any:
    """Return a chord that ends in a group only if no step follows. The steps that it takes in leave `options`."""
    # Celery stores the rest of a chain in reverse order.
    remaining = list(options.get("chain", chord.options.get("chain")) or ())
    while remaining and _find_final_group(chord) is not None:
        chord = _add_after_final_group(chord, maybe_signature(remaining.pop(), app=chord.app))
        options["chain"] = remaining
    final_group = _find_final_group(chord)
    if final_group is not None and final_group.id and "group_id" not in final_group.options:
        # The caller has this id, and may cancel it. Celery would give the members the id of the header instead.
        final_group.freeze(group_id=final_group.id)
    return chord


def replace_with_one_result(task: BoundTask, sig: Any) -> object:
    """Call a task's `replace`, after ending the replacement in a task that collects the results of its final group."""
    # Celery does this itself for a plain group.
    if not isinstance(sig, group) and _find_final_group(sig) is not None:
        sig = _add_after_final_group(sig, task.app.tasks["celery.accumulate"].s(index=0))
    task_class: Any = type(task)
    return task_class.replace(task, sig)


def _find_final_group(signature: Signature) -> Any:
    """Return the group in which a workflow ends, or None."""
    if isinstance(signature, CHORD):
        return _find_final_group(signature.body)
    if isinstance(signature, CHAIN) and signature.tasks:
        return _find_final_group(maybe_signature(signature.tasks[-1]))
    return signature if isinstance(signature, group) else None


def _add_after_final_group(signature: Signature, step: Signature) -> Any:
    """Return a copy of a workflow in which the final group is the header of a chord whose body is `step`."""
    copy = signature.clone()
    if isinstance(copy, CHORD):
        copy.body = _add_after_final_group(copy.body, step)
        return copy
    if isinstance(copy, CHAIN):
        copy.tasks[-1] = _add_after_final_group(copy.tasks[-1], step)
        return copy
    # A member's failure now calls the errbacks of `step`, which include those of the whole chain.
    errbacks = errbacks_of_chord_body(step)
    copy.tasks = [_without_errbacks(member, errbacks) for member in copy.tasks]
    return CHORD(copy, step, app=signature.app)


def _without_errbacks(signature: Signature, errbacks: list[object]) -> object:
    copy = maybe_signature(signature, clone=True)
    calls = list(map(_describe_call, errbacks))
    if linked := maybe_list(copy.options.get("link_error")):
        copy.options["link_error"] = [errback for errback in linked if _describe_call(errback) not in calls]
    return copy


def _describe_call(errback: object) -> object:
    """Return what identifies an errback. That excludes its options, because Celery changes those for a group."""
    if not isinstance(errback, Mapping):
        return errback
    return errback["task"], list(errback.get("args") or ()), errback.get("kwargs") or {}
