"""The child process of `celeriac.cli.probing`, which imports the application."""

import json
import os
import sys
from pathlib import Path

from celeriac.app import load_app
from celeriac.app.setup.broker_selection import probe_broker_with_settings
from celeriac.cli.context import Project
from celeriac.cli.probing import EXIT_REACHABLE
from celeriac.errors import CeleriacError
from celeriac.plan import PLAN_VARIABLE, read_plan
from celeriac.plan.app_urls import AppUrls


def _report_app_urls() -> None:
    project = Project(Path(os.environ[PLAN_VARIABLE]), app_path=os.environ.get("CELERIAC_APP"))
    with os.fdopen(os.dup(1), "w") as report_file:
        os.dup2(2, 1)
        try:
            project.app()
            report: object = AppUrls(project.plan.broker, project.plan.results)
        except CeleriacError as error:
            report = {"message": error.message, "at": error.at}
        report_file.write(f"\n{json.dumps(report)}")
    # Do not wait for any threads that the app has started.
    os._exit(0)


def _probe_broker_in_child_process(app_path: str, index: str) -> int:
    plan = read_plan(os.environ[PLAN_VARIABLE], env=os.environ.get("CELERIAC_ENV"))
    reason = probe_broker_with_settings(plan, plan.brokers[int(index)], load_app(plan, app_path).conf)
    return EXIT_REACHABLE if reason is None else 1


if __name__ == "__main__":
    if sys.argv[1:]:
        sys.exit(_probe_broker_in_child_process(*sys.argv[1:]))
    _report_app_urls()
