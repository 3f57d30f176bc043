"""Checks of the TLS settings that an app supplies, which the plan's own rules cannot see."""

from typing import Any

from celery import Celery

from celeriac.errors import PlanError
from celeriac.plan.check import check_tls_settings_of_app
from celeriac.plan.report import raise_errors
from celeriac.runtime import runtime_of


def find_unchecked_certificates(app: Celery) -> list[PlanError]:
    """Return a problem for each TLS connection to Redis for which the app's settings check no certificate."""
    settings: Any = app.conf
    return check_tls_settings_of_app(runtime_of(app).plan, settings)


def require_tls_settings(app: Celery) -> None:
    """Raise `PlanError` if a URL of the plan relies on TLS settings that its app does not have."""
    raise_errors(find_unchecked_certificates(app))
