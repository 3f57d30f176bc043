"""Finds a Django project's plan and Celery app, and reports plan problems as system checks."""

import os
from collections.abc import Sequence
from contextvars import ContextVar
from functools import cache
from pathlib import Path

from celery import Celery
from django.apps import AppConfig
from django.conf import settings
from django.core.checks import CheckMessage, Error
from django.core.checks import Warning as CheckWarning
from django.db import connections

from celeriac.app import adopt, load_app
from celeriac.app.setup.adoption import CREATED_FOR_FRAMEWORK
from celeriac.errors import CeleriacError, PlanError
from celeriac.integrations.project import load_plan_from_framework_settings
from celeriac.internals.celery import default_and_current_apps, is_pytest_celery_app
from celeriac.plan import Plan, check
from celeriac.plan.django_sites import SiteDatabase, register_django_site
from celeriac.plan.model import DJANGO_APP, identity_of
from celeriac.runtime import runtime_of
from celeriac.tasks import Runtime
from celeriac.tasks.former_names import former_names_of

#: The import path of the app for a project that does not name one.
APP_PATH = DJANGO_APP


@cache
def project_plan() -> Plan:
    """Return the plan from CELERIAC_PLAN, CELERIAC, or the nearest celeriac.toml in or above BASE_DIR.

    Raises:
        PlanError: If the plan is invalid.
        IntegrationError: If the settings specify more than one plan.
    """
    return load_plan_from_framework_settings(
        getattr(settings, "CELERIAC_PLAN", None),
        getattr(settings, "CELERIAC", None),
        Path(getattr(settings, "BASE_DIR", None) or Path.cwd()),
        at=os.environ.get("DJANGO_SETTINGS_MODULE", "Django's settings"),
    )


@cache
def project_app() -> Celery:
    """Return the project's Celery app, with the plan applied.

    This is the app that the plan names, or else the one that the project created (usually in proj/celery.py). If
    there is neither, a new app is created from Django's CELERY_* settings, with task autodiscovery.

    Raises:
        PlanError: If the plan is invalid.
        AppError: If the plan names an app that cannot be imported.
    """
    existing_app = _existing_celery_app()
    if existing_app is not None and isinstance(getattr(existing_app, "celeriac", None), Runtime):
        _offer_outbox(runtime_of(existing_app).plan)
        return existing_app
    plan = project_plan()
    _offer_outbox(plan)
    if plan.app is not None and plan.app != APP_PATH:
        return load_app(plan)
    app = adopt(existing_app or _create_celery_app(plan), plan)
    app.conf.finalize()  # Fail now if the plan cannot be applied.
    return app


def _offer_outbox(plan: Plan) -> None:
    """Make the table that this app's migration creates the plan's outbox, if the outbox supports the database."""
    connection = connections["default"]
    if connection.vendor in ("postgresql", "sqlite"):
        host, name = (str(connection.settings_dict[key]) for key in ("HOST", "NAME"))
        register_django_site(identity_of(plan), SiteDatabase(host, name))


def _existing_celery_app() -> Celery | None:
    """Return the Celery app that the project has created so far, if any."""
    for app in default_and_current_apps():
        if app is not None and not is_pytest_celery_app(app):
            return app
    return None


def _create_celery_app(plan: Plan) -> Celery:
    app = Celery(plan.name)
    CREATED_FOR_FRAMEWORK.add(app)
    app.config_from_object("django.conf:settings", namespace="CELERY")
    app.set_default()
    app.autodiscover_tasks()
    return app


_is_checking: ContextVar[bool] = ContextVar("celeriac-django-check", default=False)


def run_plan_system_check(app_configs: Sequence[AppConfig] | None = None, **_: object) -> list[CheckMessage]:
    """Return the plan's problems as check messages, with ids such as "celeriac.PLAN-012"."""
    try:
        plan = project_plan()
        app = project_app()
    except PlanError as error:
        return [error_to_django_check_message(problem) for problem in error.problems]
    except CeleriacError as error:
        return [error_to_django_check_message(error)]
    if _is_checking.get():
        return []  # Celery runs Django's checks again before it imports tasks
    token = _is_checking.set(True)
    try:
        # Import the tasks, so that globs and schedules can be checked against their names.
        app.loader.import_default_modules()
    finally:
        _is_checking.reset(token)
    return [
        error_to_django_check_message(problem)
        for problem in check(plan, app.tasks, former_names=former_names_of(app))
    ]


def error_to_django_check_message(problem: CeleriacError) -> CheckMessage:
    """Convert a Celeriac error to a system check message."""
    is_warning = isinstance(problem, PlanError) and problem.severity == "warning"
    known = f" Known: {', '.join(problem.known)}." if problem.known else ""
    kind = CheckWarning if is_warning else Error
    return kind(
        problem.message,
        hint=f"{problem.fix or ''}.{known}".removeprefix("."),
        obj=problem.at,
        id=f"celeriac.{problem.code}",
    )
