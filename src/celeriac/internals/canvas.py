"""Corrects the workflows for which Celery gives a wrong result.

These go wrong before Celery calls the app, so methods of its classes are replaced. Other apps are unaffected.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import Any

from celery import Celery
from celery import canvas as stock
from celery.canvas import _chain, _chord

from celeriac.internals.celery import resolve_app_proxy


def keep_order_of_nested_groups(applies_to: Callable[[Celery], bool]) -> None:
    """Keep Celery from reversing a group inside another one when it freezes that, as it does with a chord's header."""
    group: Any = stock.group
    freeze_members = group._freeze_unroll
    if freeze_members.__module__ == __name__:
        return

    def flatten(members: Iterable[Any]) -> Iterator[Any]:
        for member in members:
            if isinstance(member, dict) and member.get("subtask_type") == "group":
                yield from flatten(member["kwargs"]["tasks"])
            else:
                yield member

    def freeze_in_order(self: Any, *args: Any, **kwargs: Any) -> Any:
        if applies_to(resolve_app_proxy(self.app)):
            self = group(list(flatten(self.tasks)), app=self._app)
        return freeze_members(self, *args, **kwargs)

    group._freeze_unroll = freeze_in_order


def wait_for_groups_in_chains(applies_to: Callable[[Celery], bool]) -> None:
    """Make the step that follows a chord wait for the whole body, also if that ends in a group.

    Celery builds such a chord from `first_group | second_group | third_group`, for example. It gives the rest of the
    chain to each member of the second group, so the third one would run early, and once for each member.
    """
    chord: Any = _chord
    send_chord = chord.apply_async
    if send_chord.__module__ == __name__:
        return

    def send_with_next_steps(self: Any, *args: Any, **options: Any) -> Any:
        # Celery stores the rest of a chain in reverse order.
        remaining = list(options.get("chain", self.options.get("chain")) or ())
        while remaining and _ends_in_group(self) and applies_to(resolve_app_proxy(self.app)):
            self = _add_after_last_group(self, remaining.pop(), self.app)
            options["chain"] = remaining
        return send_chord(self, *args, **options)

    chord.apply_async = send_with_next_steps


def _ends_in_group(signature: Any) -> bool:
    signature = stock.maybe_signature(signature)
    if isinstance(signature, _chord):
        return _ends_in_group(signature.body)
    if isinstance(signature, _chain) and signature.tasks:
        return _ends_in_group(signature.tasks[-1])
    return isinstance(signature, stock.group)


def _add_after_last_group(signature: Any, step: Any, app: Celery) -> Any:
    """Return a copy of a workflow that ends in a group, in which that group is the header of a chord for `step`."""
    copy = stock.signature(signature, app=app).clone()
    if isinstance(copy, _chord):
        copy.body = _add_after_last_group(copy.body, step, app)
        return copy
    if isinstance(copy, _chain):
        copy.tasks[-1] = _add_after_last_group(copy.tasks[-1], step, app)
        return copy
    return _chord(copy, step, app=app)
