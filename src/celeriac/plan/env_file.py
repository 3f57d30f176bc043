"""The `.env` file beside a plan. Commands check it before gevent's patching, so it must not import the app."""

import os
from pathlib import Path

from celeriac.errors import PlanError
from celeriac.events import emit
from celeriac.plan import Plan, read_plan
from celeriac.plan.brokers import make_sqlite_url_absolute
from celeriac_probe import dotenv

_reported_files: set[Path] = set()


def warn_if_unloaded_dotenv_sets_other_broker(plan: Plan) -> None:
    """Log a warning, once per process, if an unloaded `.env` beside the plan selects a different broker."""
    path = plan.folder.absolute() / ".env"
    if path in _reported_files or (intended := _read_plan_with_unloaded_dotenv(plan)) is None:
        return
    if _absolute_broker_urls(intended) != _absolute_broker_urls(plan):
        _reported_files.add(path)
        emit("app", "app.dotenv_ignored", path=path, theirs=intended.broker, broker=plan.broker)


def _read_plan_with_unloaded_dotenv(plan: Plan) -> Plan | None:
    """Return the plan as it would be if the `.env` beside it were loaded, or None if there is no such file."""
    path = plan.folder.absolute() / ".env"
    if plan.source is None or not os.path.isfile(path):  # noqa: PTH113 - never raises
        return None
    try:
        variables = {**dotenv.read(path, os.environ, warns=False), **os.environ}
        return read_plan(plan.source, plan.environment, variables)
    except PlanError:
        # Other tools have their own syntax for this file, and nobody asked Celeriac to load it.
        return None


def _absolute_broker_urls(plan: Plan) -> list[str]:
    return [make_sqlite_url_absolute(url, plan.folder) for url in plan.broker_urls]
