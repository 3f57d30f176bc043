"""`celeriac notifier` and `celeriac incidents`: report incidents, and list those that were recorded."""

import json
import os
import subprocess
import sys
import threading
from contextlib import closing, suppress

import click

from celeriac.cli.context import Project, pass_project
from celeriac.cli.output import echo, json_option, print_json, print_table
from celeriac.errors import CommandError, PlanError
from celeriac.units import format_local_time
lazy from celeriac.cli.doctor import prepare_examination
lazy from celeriac.doctor.notifying.delivery import addresses_of, deliver, deliver_test
lazy from celeriac.doctor.notifying.notifier import INTERVAL_S, Notifier
lazy from celeriac.observe.logs import set_up_logs
lazy from celeriac.records.incidents import IncidentStore
lazy from celeriac.supervise.parent_link import notify_ready, restart_process
lazy from celeriac.system.collector import share_one_malloc_arena
lazy from celeriac.system.loops import BackgroundLoop
lazy from celeriac.system.stopping import has_received_stop_signal, stop_on_signals

#: How long the check in progress may take during shutdown.
_STOP_TIMEOUT_S = 4.0
#: How long another process may take to start and to import the app.
_IMPORT_TIMEOUT_S = 45.0


@click.command()
@click.option("--test", "is_test", is_flag=True, help="Send a test message to each address, and exit.")
@pass_project
def notifier_command(project: Project, is_test: bool) -> int:
    """Check the system every 30 seconds, record its incidents, and report them to [alerts].notify.

    You can run several. One is the leader, and all of them report while the coordination store is unavailable. SIGTERM
    and Ctrl-C stop it. CELERY_LOGLEVEL sets the log level.
    """
    if is_test:
        return _send_test_messages(project)
    share_one_malloc_arena()
    set_up_logs(project.declared_plan, (os.environ.get("CELERY_LOGLEVEL") or "").upper() or None)
    system, problems = prepare_examination(project)
    has_import_error = any(not isinstance(problem, PlanError) for problem in problems)
    stopping, outdated, has_checked = threading.Event(), threading.Event(), False

    def check() -> None:
        nonlocal has_checked
        if has_import_error and has_checked and _can_import_app(project):
            outdated.set()
            stopping.set()
        else:
            has_checked = True
            notifier.check()

    with closing(Notifier(system, problems)) as notifier, stop_on_signals(stopping.set):
        loop = BackgroundLoop("notifier", check, INTERVAL_S)
        loop.start()
        notify_ready()
        stopping.wait()
        loop.stop(_STOP_TIMEOUT_S)
    if outdated.is_set() and not has_received_stop_signal():
        # A failed import can leave modules half initialized, and Django cannot be set up twice.
        restart_process()
    return 0


def _can_import_app(project: Project) -> bool:
    given = {"--plan": project.plan_path, "--env": project.environment, "-A": project.app_path}
    options = [str(part) for name, value in given.items() if value for part in (name, value)]
    with suppress(OSError, ValueError, KeyError, subprocess.TimeoutExpired):
        child = subprocess.run(  # noqa: S603 - this interpreter and this project
            [sys.executable, "-m", "celeriac", *options, "doctor", "app-import", "--json"],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            timeout=_IMPORT_TIMEOUT_S,
            check=False,
        )
        return not json.loads(child.stdout)["findings"]
    return False


def _send_test_messages(project: Project) -> int:
    plan = project.declared_plan
    errors = {name: deliver_test(plan, url) for name, url in addresses_of(plan).items()}
    if plan.alerts.heartbeat:
        errors["heartbeat"] = deliver(plan.alerts.heartbeat, None)
    if not errors:
        raise CommandError(
            "UP-121",
            "the plan has no address to send a message to.",
            at="[alerts].notify",
            fix='write notify = ["${SLACK_URL}"], and set the variable',
        )
    for name, error in errors.items():
        echo(f"{name}: {f'failed: {error.reason}' if error else 'delivered'}")
    return int(any(errors.values()))


@click.command()
@json_option
@pass_project
def incidents_command(project: Project, as_json: bool) -> None:
    """List the incidents that the notifier has recorded in the last 30 days, newest first."""
    plan = project.plan_with_reachable_broker()
    with closing(IncidentStore(plan.state, plan.folder)) as store:
        records = store.since(0.0)
    if as_json:
        print_json(records)
    elif not records:
        echo("No incident has been recorded. The notifier runs if the plan sets [alerts].notify.")
    else:
        print_table(
            ["opened", "ended", "incident", "what was wrong", "notifications"],
            [
                (
                    format_local_time(each.opened_at),
                    format_local_time(each.ended_at) if each.ended_at else "open",
                    each.incident,
                    f"{each.title} (no longer tracked)" if each.has_lapsed else each.title,
                    "; ".join(it.summary for it in each.notifications)
                    or ("muted" if each.is_muted else None),
                )
                for each in records
            ],
        )
