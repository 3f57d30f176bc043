"""Corrects the workflows for which Celery gives a wrong result.

These go wrong before Celery calls the app, so methods of its classes are replaced. Other apps are unaffected.
"""

from collections.abc import Callable, Iterable, Iterator
from typing import Any

from celery import Celery
from celery import canvas as stock
from celery.canvas import _chord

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
