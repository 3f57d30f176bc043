"""Corrects the workflows for which Celery gives a wrong result.

These go wrong before Celery calls the app, so methods of its classes are replaced. Other apps are unaffected,
except that their empty groups are kept too: a group finds its app through its members.
"""

from collections.abc import Callable, Iterable, Iterator
from functools import wraps
from itertools import islice
from typing import Any

from celery import Celery, uuid
from celery import canvas as stock
from celery.canvas import _chain, _chord

from celeriac.internals.celery import resolve_app_proxy


def keep_order_of_nested_groups(applies_to: Callable[[Celery], bool]) -> None:
    """Keep Celery from reversing a group inside another one when it freezes that, as it does with a chord's header."""
    group: Any = stock.group
    freeze_members = group._freeze_unroll
    if freeze_members.__module__ == __name__:
        return

    def freeze_in_order(self: Any, *args: Any, **kwargs: Any) -> Any:
        if applies_to(resolve_app_proxy(self.app)):
            self = group(list(_flatten(self.tasks)), app=self._app)
        return freeze_members(self, *args, **kwargs)

    group._freeze_unroll = freeze_in_order


def _flatten(members: Iterable[Any]) -> Iterator[Any]:
    for member in members:
        if _is_group(member):
            yield from _flatten(member["kwargs"]["tasks"])
        else:
            yield member


def _is_group(signature: object) -> bool:
    return isinstance(signature, dict) and signature.get("subtask_type") == "group"


def _is_empty_group(signature: object) -> bool:
    return _is_group(signature) and next(_flatten([signature]), None) is None


def _has_one_workflow(group: Any) -> bool:
    """Return whether a group's only member is a chain or a chord."""
    members = list(islice(_flatten([group]), 2))
    return len(members) == 1 and members[0].get("subtask_type") in ("chain", "chord")


def keep_small_groups(applies_to: Callable[[Celery], bool]) -> None:
    """Make the result of a group a list, whatever its size.

    In a chain, Celery replaces a group of one with its member, and leaves out an empty group. The next step then gets
    a single value, or the result of an earlier step.
    """
    canvas: Any = stock
    unroll = canvas.maybe_unroll_group
    if unroll.__module__ == __name__:
        return
    join_group = canvas.group.__or__
    send_group = canvas.group.apply_async
    create_chord = canvas._chord.__init__
    prepare_steps = canvas._chain.prepare_steps

    def unroll_in_other_apps(group: Any) -> Any:
        unrolled = unroll(group)  # This also reads a generator of members.
        if unrolled is group or applies_to(resolve_app_proxy(group.app)):
            return group
        return unrolled

    def join_any_group(self: Any, other: Any) -> Any:
        if _is_empty_group(other) and not _is_empty_group(self):
            return _chord(self, other, app=self._app)
        return join_group(self, other)

    @wraps(send_group)
    def send_group_of_any_size(self: Any, *args: Any, **options: Any) -> Any:
        if not _has_one_workflow(self) or not applies_to(resolve_app_proxy(self.app)):
            return send_group(self, *args, **options)
        group_id = options["task_id"] = options.get("task_id") or self.id or uuid()
        result = send_group(self, *args, **options)
        # If the only member ends in a group, Celery returns the result of that one.
        return result if result.id == group_id else self.app.GroupResult(group_id, [result])

    def create_chord_with_task_as_body(self: Any, *args: Any, **options: Any) -> None:
        create_chord(self, *args, **options)
        if _is_empty_group(self.body) and not all(map(_is_empty_group, self.tasks)):
            self.body = _replace_empty_end(self.body, -1, self._get_app())

    def prepare_all_steps(self: Any, args: Any, kwargs: Any, tasks: Any, *rest: Any, **options: Any) -> Any:
        if tasks is self.tasks and len(tasks) > 1:
            for end in (0, -1):
                _replace_empty_end(self, end, self.app)
            tasks = self.tasks
        return prepare_steps(self, args, kwargs, tasks, *rest, **options)

    canvas.maybe_unroll_group = unroll_in_other_apps
    canvas._is_empty_group = lambda _: False
    canvas.group.__or__ = join_any_group
    canvas.group.apply_async = send_group_of_any_size
    canvas._chord.__init__ = create_chord_with_task_as_body
    canvas._chain.prepare_steps = prepare_all_steps


def _replace_empty_end(signature: Any, end: int, app: Celery) -> Any:
    """Return a workflow whose first (0) or last (-1) step, if that is an empty group, is a task that returns `[]`.

    Between two steps, an empty group is the header of a chord, which works. At the end, it would count as finished
    before the earlier steps have run. Celery drops one at the start.
    """
    if _is_empty_group(signature):
        return stock.Signature("celery.accumulate", ([],), {"index": 0}, immutable=True, app=app)
    if isinstance(signature, _chain) and signature.tasks:
        step = signature.tasks[end]
        if (replacement := _replace_empty_end(step, end, app)) is not step:
            signature.tasks = list(signature.tasks)
            signature.tasks[end] = replacement
    elif isinstance(signature, _chord) and end == -1:
        signature.body = _replace_empty_end(signature.body, end, app)
    return signature


def prepare_chords_for_sending(
    applies_to: Callable[[Celery], bool], prepare: Callable[[Any, dict[str, Any]], Any]
) -> None:
    """Send the chord that `prepare` returns in place of each chord. That function may change the options."""
    chord: Any = _chord
    send_chord = chord.apply_async
    if send_chord.__module__ == __name__:
        return

    def send_prepared(self: Any, *args: Any, **options: Any) -> Any:
        if applies_to(resolve_app_proxy(self.app)):
            self = prepare(self, options)
        return send_chord(self, *args, **options)

    chord.apply_async = send_prepared
