"""Exports `CeleriacBackend` for Django's TASKS setting.

The export is lazy, because Celery's autodiscovery imports this module even if django-tasks is not installed.
"""

from typing import Any

from celeriac.errors import IntegrationError
from celeriac.origin import install_command


def __getattr__(name: str) -> Any:
    if name != "CeleriacBackend":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    try:
        from celeriac.integrations.django.task_backend import CeleriacBackend  # noqa: PLC0415
    except ModuleNotFoundError as error:
        raise IntegrationError(
            "WEB-010",
            f"the backend of Django's tasks needs a package that is not installed: {error.name}.",
            at="TASKS",
            fix=install_command("django-tasks"),
        ) from error
    return CeleriacBackend
