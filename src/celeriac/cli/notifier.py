"""`celeriac notifier` and `celeriac incidents`: report incidents, and list those that were recorded."""

from __future__ import annotations

import os
import threading
from contextlib import closing

import click

from celeriac.cli.context import Project, pass_project
from celeriac.cli.output import echo, json_option, print_json, print_table
from celeriac.errors import CommandError
from celeriac.units import format_local_time

#: How long the check in progress may take during shutdown.
_STOP_TIMEOUT_S = 4.0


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
    from celeriac.cli.doctor import prepare_examination
    from celeriac.doctor.notifying.notifier import INTERVAL_S, Notifier
    from celeriac.observe.logs import set_up_logs
    from celeriac.supervise.parent_link import notify_ready
    from celeriac.system.loops import BackgroundLoop
    from celeriac.system.stopping import stop_on_signals

    set_up_logs(project.declared_plan, (os.environ.get("CELERY_LOGLEVEL") or "").upper() or None)
    stopping = threading.Event()
    with closing(Notifier(*prepare_examination(project))) as notifier, stop_on_signals(stopping.set):
        loop = BackgroundLoop("notifier", notifier.check, INTERVAL_S)
        loop.start()
        notify_ready()
        stopping.wait()
        loop.stop(_STOP_TIMEOUT_S)
    return 0


def _send_test_messages(project: Project) -> int:
    from celeriac.doctor.notifying.delivery import addresses_of, deliver, describe_test

    plan = project.declared_plan
    errors = {name: deliver(url, describe_test(plan)) for name, url in addresses_of(plan).items()}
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
        echo(f"{name}: {f'failed: {error}' if error else 'delivered'}")
    return int(any(errors.values()))


@click.command()
@json_option
@pass_project
def incidents_command(project: Project, as_json: bool) -> None:
    """List the incidents that the notifier has recorded in the last 30 days, newest first."""
    from celeriac.records.incidents import IncidentStore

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
