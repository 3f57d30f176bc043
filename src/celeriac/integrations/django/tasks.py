"""Exports `CeleriacBackend` for Django's TASKS setting.

The export is lazy, because Celery's autodiscovery imports this module even if the project has no such tasks.
"""

from celeriac.lazy_names import loaded_names
lazy from celeriac.integrations.django.task_backend import CeleriacBackend

__dir__ = loaded_names(globals())

__all__ = ["CeleriacBackend"]
