"""Apps without tasks, for commands that need a broker but should not import the application."""

from typing import Any

from celery import Celery

from celeriac.app.pending_stores.siblings import create_app_for_other_broker, create_app_pinned_to_broker
from celeriac.app.setup.factory import install_celeriac_on_app
from celeriac.plan import Plan
from celeriac.plan.brokers import make_sqlite_url_absolute


def create_app_without_tasks(plan: Plan) -> Celery:
    """Return an app for the plan's broker without importing the application."""
    return install_celeriac_on_app(create_app_pinned_to_broker(plan, {}), plan)


def get_or_create_app_for_plan_broker(plan: Plan, app: Celery | None) -> Celery:
    """Return `app` if it uses the plan's broker, and otherwise an app that does."""
    if app is None:
        return create_app_without_tasks(plan)
    conf: Any = app.conf
    if conf.broker_write_url == make_sqlite_url_absolute(plan.broker, plan.folder):
        return app
    return create_app_for_other_broker(app, plan)
