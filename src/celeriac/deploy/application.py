"""The variables that make a deployed process load the same application as the command that rendered it."""

import os
import re
from pathlib import Path

from msgspec.structs import replace

from celeriac.errors import DeployError
from celeriac.plan import PLAN_VARIABLE, Plan
from celeriac.plan.model import DJANGO_APP
from celeriac.plan.reading import APP_VARIABLE, DJANGO_SETTINGS_VARIABLE, FILE_NAMES

_SETTINGS_IN_SCRIPT = re.compile(
    rf"""^[^#\n]*{DJANGO_SETTINGS_VARIABLE}["'][\s\]=,]+["']([\w.]+)["']""", re.MULTILINE
)
#: Values that no target needs to quote.
_PLAIN_VALUE = re.compile(r"[\w.:-]+\Z")


def with_launch_variables(plan: Plan, app_path: str | None) -> Plan:
    """Return the plan with what its file does not say: the app that `-A` or `manage.py` named, and Django's settings.

    Raises:
        DeployError: If one of them cannot be written to the rendered files (DEPLOY-016).
    """
    variables = {}
    if plan.source is not None and plan.source.name not in FILE_NAMES:
        variables[PLAN_VARIABLE] = plan.source.name
    # Without an app, a plan that lists its modules does not rely on Django to find the tasks.
    needs_django = (app_path or plan.app) == DJANGO_APP or not (app_path or plan.app or plan.imports)
    settings = os.environ.get(DJANGO_SETTINGS_VARIABLE) or (
        needs_django and _settings_of_manage_py(plan.folder)
    )
    if settings and not plan.django_settings:
        variables[DJANGO_SETTINGS_VARIABLE] = settings
        app_path = app_path or (DJANGO_APP if needs_django else None)
    if app_path and app_path != plan.app:
        variables[APP_VARIABLE] = app_path
    for name, value in variables.items():
        if not _PLAIN_VALUE.match(value):
            raise DeployError(
                "DEPLOY-016",
                f'"{value}" cannot be written to the rendered files as {name}',
                fix="use only letters, digits, dots, colons, dashes and underscores",
            )
    return replace(plan, launch_variables=variables)


def application_variables(plan: Plan) -> dict[str, str]:
    """Return the variables that select the plan file, the app and Django's settings. None of them is a secret."""
    settings = {DJANGO_SETTINGS_VARIABLE: plan.django_settings} if plan.django_settings else {}
    return dict(sorted({**plan.launch_variables, **settings}.items()))


def _settings_of_manage_py(folder: Path) -> str | None:
    try:
        found = _SETTINGS_IN_SCRIPT.search((folder / "manage.py").read_text(errors="replace"))
    except OSError:
        return None
    return found[1] if found else None
