"""Reading the application's URLs, and testing a broker with its connection settings, without importing it.

A command selects its broker before it imports the application, because importing it would make the selection, and
because gevent must patch the standard library first. `celeriac up` outlives many versions of the application's code.
A child process therefore imports it.
"""

import json
import os
import subprocess
import sys
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from celeriac.app.setup.broker_selection import VARIABLE, probe_broker_with_settings
from celeriac.errors import AppError
from celeriac.plan import PLAN_VARIABLE, Plan
from celeriac.plan.app_urls import AppUrls
from celeriac.redaction import redacted

#: This must be shorter than the time that other processes wait for the broker selection.
_TIMEOUT_S = 20.0
#: The child's exit code on success. It is not 0, because the application could exit with 0 while it is imported.
EXIT_REACHABLE = 64
_CHILD_MODULE = "celeriac.cli.probing_child"


def probe_broker_with_app_settings(plan: Plan, url: str, environ: Mapping[str, str]) -> str | None:
    """Try to connect to a broker with the plan's settings, then the app's. Return the error, or None on success.

    Args:
        plan: The plan.
        url: One of its brokers.
        environ: The variables that specify the plan's environment and app.
    """
    reason = probe_broker_with_settings(plan, url)
    # Credentials and TLS options make no difference if nothing is listening.
    if reason is None or plan.app is None or plan.source is None or "Connection refused" in reason:
        return reason
    with suppress(OSError, subprocess.TimeoutExpired):
        child = subprocess.run(  # noqa: S603 - this interpreter and our own module
            [sys.executable, "-m", _CHILD_MODULE, plan.app, str(plan.brokers.index(url))],
            env={
                **os.environ,
                **environ,
                PLAN_VARIABLE: str(plan.source.absolute()),
                VARIABLE: redacted(url),
            },
            stdin=subprocess.DEVNULL,
            capture_output=True,
            timeout=_TIMEOUT_S,
            check=False,
        )
        if child.returncode == EXIT_REACHABLE:
            return None
    return reason


def read_app_urls_in_child(plan: Plan, environ: Mapping[str, str]) -> AppUrls:
    """Return the URLs that the plan's app uses.

    Args:
        plan: A plan that was read from a file.
        environ: The variables that specify the plan's environment and app.

    Raises:
        AppError: If the app cannot be imported.
    """
    child = subprocess.run(  # noqa: S603 - this interpreter and our own module
        [sys.executable, "-m", _CHILD_MODULE],
        cwd=plan.folder,
        env={**os.environ, **environ, PLAN_VARIABLE: str(Path(plan.source or "").absolute())},
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
        check=False,
    )
    try:
        # A start-up hook of the interpreter may have printed before the report.
        report = json.loads(child.stdout.rpartition(b"\n")[2])
    except ValueError:
        report = {"message": f"importing the app ended its process with exit code {child.returncode}"}
    if isinstance(report, dict):
        raise AppError("APP-011", report["message"], at=report.get("at"), fix="fix the code there")
    return AppUrls(*report)
