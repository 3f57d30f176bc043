"""Applies the plan's logging settings to the web process, through Django's LOGGING_CONFIG."""

import logging
from collections.abc import Mapping

from celeriac.errors import CeleriacError
from celeriac.integrations.django.project import project_plan
from celeriac.observe.logs import set_up_logs


def configure_logging(settings: Mapping[str, str]) -> None:
    """Log to the console and to the files in the plan's `[logs]` table.

    Args:
        settings: Django's LOGGING setting. Its "level" key overrides the plan's console log level.
    """
    try:
        plan = project_plan()
    except CeleriacError:
        # The system checks or `AppConfig.ready` will report the error. Keep Django's default logging.
        return
    django_logger = logging.getLogger("django")
    for handler in tuple(django_logger.handlers):
        if type(handler) is logging.StreamHandler:
            django_logger.removeHandler(handler)  # it would print every record twice
    set_up_logs(plan, settings.get("level"))
