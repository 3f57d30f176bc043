"""Checks of the TLS settings that an app supplies, which the plan's own rules cannot see."""

from __future__ import annotations

from typing import Any

from celery import Celery

from celeriac.errors import PlanError
from celeriac.plan.check import locations_in_plan
from celeriac.plan.report import ProblemReport, raise_errors
from celeriac.plan.rules.addresses import check_tls_settings
from celeriac.runtime import runtime_of


def find_unchecked_certificates(app: Celery) -> list[PlanError]:
    """Return a problem for each TLS connection to Redis for which the app's settings check no certificate."""
    plan = runtime_of(app).plan
    if plan.app is None:
        return []
    settings: Any = app.conf
    report = ProblemReport(locations_in_plan(plan))
    check_tls_settings(plan, settings, report)
    return report.problems()


def require_tls_settings(app: Celery) -> None:
    """Raise `PlanError` if a URL of the plan relies on TLS settings that its app does not have."""
    raise_errors(find_unchecked_certificates(app))
