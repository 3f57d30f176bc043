"""The Celery settings that are in effect for a plan, including those set in application code.

Many components open a connection knowing only a plan or one of its URLs. An app registers its configuration here,
and the command line registers a function that loads the app, so that all of them connect as the app does.
"""

import weakref
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

if TYPE_CHECKING:
    from celeriac.plan.model import Plan


Settings = Mapping[str, Any]


class _CelerySettingsSource(NamedTuple):
    plan: Plan
    folder: Path
    owner: weakref.ref[Any]
    read: Callable[[Any], Settings | None]


_sources: dict[object, _CelerySettingsSource] = {}


def register_celery_settings_source[Owner](
    plan: Plan, owner: Owner, read: Callable[[Owner], Settings | None]
) -> None:
    """Register the source of a plan's effective settings. The latest registration takes precedence.

    Args:
        plan: The plan that the settings belong to.
        owner: The app, or an object that can load it. The registration ends when it is garbage collected.
        read: Called with `owner` when a network connection is opened. Returns the Celery settings, or None if
            the plan's own `[celery]` table applies.
    """
    key, sources = object(), _sources
    reference = weakref.ref(owner, lambda _: sources.pop(key, None))
    sources[key] = _CelerySettingsSource(plan, plan.folder.absolute(), reference, read)


def effective_celery_settings(plan: Plan) -> Settings:
    """Return the settings of the plan's app, or its `[celery]` table if this process has no such app."""
    for source in _settings_sources_for_project(plan.folder):
        if source.plan.celery == plan.celery and plan.broker in source.plan.broker_urls:
            return _read_source_settings(source)
    return plan.celery


def celery_settings_for_store_url(url: str) -> Settings:
    """Return the effective settings, with `broker_url`, of the plan that keeps coordination data or results at `url`.

    The result is empty if this process has no such plan.
    """
    for source in reversed(_sources.copy().values()):
        for broker in source.plan.broker_urls:
            plan = source.plan if broker == source.plan.broker else source.plan.with_broker(broker, "")
            if url in (plan.coordination, plan.results):
                settings = _read_source_settings(source)
                return settings if settings.get("broker_url") else {**settings, "broker_url": broker}
    return {}


def load_registered_apps() -> None:
    """Load the apps whose settings are registered, for the side effects of importing them."""
    for source in _sources.copy().values():
        _read_source_settings(source)


def _settings_sources_for_project(folder: Path) -> list[_CelerySettingsSource]:
    absolute = folder.absolute()
    # Copy first, because the garbage collector removes entries at any time.
    return [source for source in reversed(_sources.copy().values()) if source.folder == absolute]


def _read_source_settings(source: _CelerySettingsSource) -> Settings:
    owner = source.owner()
    settings = None if owner is None else source.read(owner)
    return source.plan.celery if settings is None else settings
