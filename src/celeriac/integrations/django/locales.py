"""Restores Django's active language and time zone after a task."""

from collections.abc import Callable

from django.conf import settings
from django.utils import timezone, translation


def save_language_and_time_zone() -> Callable[[], None]:
    """Return a function that activates the current language and time zone again."""
    if not settings.configured:
        return lambda: None
    language = translation.get_language()
    # Without this setting, Django uses the system's zone, and cannot tell which one is active.
    zone = timezone.get_current_timezone() if settings.TIME_ZONE else None

    def restore() -> None:
        if zone is not None and timezone.get_current_timezone() is not zone:
            timezone.activate(zone)
        if translation.get_language() == language:
            return
        translation.deactivate()
        if language is None:
            translation.deactivate_all()
        elif translation.get_language() != language:
            translation.activate(language)

    return restore
