"""Copies pauses and limit overrides to another coordination store.

The new store gets a marker for each copy, so that a repeated move does not undo a `resume` or a `limits --reset` there.
A move in the opposite direction reads the same markers, and removes the originals of copies that have been changed.
"""

from collections.abc import Mapping

from celeriac.coordination.documents import overwrite_document
from celeriac.flow.context import FlowContext
from celeriac.flow.identity import short_sha256_digest
from celeriac.flow.interventions.overrides import LimitOverride, Pause, PauseAndOverrideStore


def uncopied_pauses(source: FlowContext, target: FlowContext | None) -> dict[str, Pause]:
    """Return the active pauses that have not been copied to `target`. None is an empty store."""
    return _uncopied(_read_pauses(source), target)


def uncopied_overrides(source: FlowContext, target: FlowContext | None) -> dict[str, LimitOverride]:
    """Return the limit overrides that have not been copied to `target`. None is an empty store."""
    return _uncopied(_store_of(source).limit_overrides(), target)


def copy_pauses(source: FlowContext, target: FlowContext) -> None:
    """Give `target` the pauses of `source`."""
    new = _store_of(target)
    pauses = _read_pauses(source)
    for name, pause in _read_pauses(target).items():
        if _is_copied(source, name, pause):
            if name not in pauses:
                new.resume(name)
            _set_marker(source, name, pause, is_copied=False)
    for name, pause in _uncopied(pauses, target).items():
        new.pause(name, pause.until and pause.until - source.clock.offset_s())
        mark_as_copied(target, name, pause)
    target.overrides.refresh()


def copy_overrides(source: FlowContext, target: FlowContext) -> None:
    """Give `target` the limit overrides of `source`. An override that was made in `target` takes precedence."""
    new = _store_of(target)
    overrides = _store_of(source).limit_overrides()
    for name, change in new.limit_overrides().items():
        if _is_copied(source, name, change):
            new.override_limit(name, overrides.get(name))
            _set_marker(source, name, change, is_copied=False)
    for name, change in _uncopied(overrides, target).items():
        if name not in new.limit_overrides():
            new.override_limit(name, change)
        mark_as_copied(target, name, change)
    target.overrides.refresh()


def mark_as_copied(target: FlowContext, name: str, item: Pause | LimitOverride) -> None:
    """Keep later moves from copying a pause or an override to `target`."""
    _set_marker(target, name, item, is_copied=True)


def _set_marker(target: FlowContext, name: str, item: Pause | LimitOverride, *, is_copied: bool) -> None:
    overwrite_document(target.store, _marker_key(target, name, item), b"%d" % is_copied)


def _is_copied(target: FlowContext, name: str, item: Pause | LimitOverride) -> bool:
    marker = target.store.load_document(_marker_key(target, name, item))
    return marker is not None and marker.value == b"1"


def _marker_key(target: FlowContext, name: str, item: Pause | LimitOverride) -> str:
    return f"moved:{short_sha256_digest(repr((target.plan.name, name, item)))}"


def _uncopied[Item: (Pause, LimitOverride)](
    items: Mapping[str, Item], target: FlowContext | None
) -> dict[str, Item]:
    return {
        name: item for name, item in items.items() if target is None or not _is_copied(target, name, item)
    }


def _read_pauses(context: FlowContext) -> Mapping[str, Pause]:
    context.overrides.refresh()
    return context.overrides.active_pauses()


def _store_of(context: FlowContext) -> PauseAndOverrideStore:
    return PauseAndOverrideStore(context.plan.name, context.store)
