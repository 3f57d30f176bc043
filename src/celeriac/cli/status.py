"""`celeriac status`, `queues`, `breakers`, `spool` and `outbox`: how the system stands now."""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import TYPE_CHECKING

import click

from celeriac.cli.context import Project, pass_project
from celeriac.cli.output import echo, json_option, print_json, print_table, say_age, say_broker
from celeriac.errors import BrokerError, CeleriacError, RecordsError, SendingError

if TYPE_CHECKING:
    from celeriac.control.broker import QueueReport
    from celeriac.control.outbox import OutboxReport
    from celeriac.control.processes import UpState
    from celeriac.transports.view import ConsumerState


@click.command()
@json_option
@pass_project
def status_command(project: Project, as_json: bool) -> None:
    """Show what runs, who reads which queue and what waits."""
    from celeriac.control import broker, processes

    plan = project.plan
    up = processes.running(plan)
    unseen: CeleriacError | None = None
    uncounted: CeleriacError | None = None
    try:
        consumers = broker.consumers(plan, project.app)
        try:
            waiting = broker.queues(plan, project.app)
        except RecordsError as error:
            waiting, uncounted = broker.queues_alone(plan, project.app), error
    except BrokerError as error:
        consumers, waiting, unseen = [], [], error
    kept = None
    if plan.sending.spool is not None:
        from celeriac.control import spool

        kept = spool.report(plan)
    outbox, outbox_error = _outbox(project)
    if as_json:
        seen = {"consumers": consumers, "queues": waiting, "broker_error": None}
        print_json(
            {
                "up": up,
                "spool": kept,
                "outbox": outbox,
                "outbox_error": outbox_error,
                "records_error": None if uncounted is None else str(uncounted),
                "broker": {"url": plan.broker, "because": plan.because},
                **(seen if unseen is None else dict.fromkeys(seen) | {"broker_error": str(unseen)}),
            }
        )
        return
    echo(f"broker: {say_broker(plan)}")
    if kept is not None:
        echo(describe_spool(kept))
    if outbox is not None:
        echo(describe_outbox(outbox))
    elif outbox_error is not None:
        echo(outbox_error, fg="red")
    _show_processes(up)
    if unseen is not None:
        echo(f"\n{unseen}", err=True)
        return
    _show_consumers(consumers, up)
    show_queues(waiting)
    if uncounted is not None:
        echo(f"\n{uncounted}", err=True)


def _show_processes(up: UpState | None) -> None:
    if up is None:
        echo("`celeriac up` is not running in this project")
        return
    now = time.time()
    echo(f"up for {say_age(now - up.since)}, process {up.pid}\n")
    print_table(
        ["process", "state", "pid", "for", "restarts"],
        [
            (it.name, it.state, it.pid, say_age(now - it.since if it.since else None), it.restarts)
            for it in up.processes
        ],
    )


def _show_consumers(consumers: Sequence[ConsumerState], up: UpState | None) -> None:
    # The recorder has no mailbox of Celery's to be named by.
    named = {it.pid: it.name for it in up.processes if it.kind == "recorder"} if up else {}
    echo()
    print_table(
        ["consumer", "pid", "reads", "runs", "holds"],
        [
            (named.get(it.pid, it.name), it.pid, ", ".join(it.queues), it.running, it.unacked)
            for it in consumers
        ],
    )
    echo()


@click.command()
@json_option
@pass_project
def queues_command(project: Project, as_json: bool) -> None:
    """Show every queue: waiting tasks, their age, its workers and its dead letters."""
    from celeriac.control.broker import queues

    reports = queues(project.plan, project.app)
    if as_json:
        print_json({"queues": reports})
        return
    show_queues(reports)


def show_queues(reports: Sequence[QueueReport]) -> None:
    """Print the queues as a table, and below it what is wrong with them."""
    from celeriac.control.verdict import say_moment

    print_table(
        ["queue", "ready", "delayed", "unacked", "oldest", "max wait", "readers", "letters"],
        [
            (
                it.name,
                it.ready,
                it.delayed,
                it.unacked,
                say_age(it.oldest_age_s),
                say_age(it.max_wait_s),
                it.consumers,
                it.letters,
            )
            for it in reports
        ],
    )
    for it in reports:
        if it.paused_at is not None:
            until = "resumed" if it.paused_until is None else say_moment(it.paused_until)
            echo(f"{it.name} is paused until {until}", fg="yellow")
        elif it.is_unread:
            waiting = it.ready + (it.delayed or 0)
            wait = "1 task waits" if waiting == 1 else f"{waiting} tasks wait"
            echo(f"nobody reads {it.name}: {wait} there", fg="red")
        elif it.is_late:
            echo(
                f"{it.name} is late: its oldest task waits {say_age(it.oldest_age_s)}, "
                f"the plan asks for {say_age(it.max_wait_s)}",
                fg="yellow",
            )


@click.command()
@click.argument("name", required=False)
@click.option("--concurrency", type=click.IntRange(1), help="How many may run at once from now on.")
@click.option("--rate", help='How often they may start from now on, like "100/m".')
@click.option("--reset", is_flag=True, help="Have what the plan says hold again.")
@json_option
@pass_project
def limits_command(
    project: Project, name: str | None, concurrency: int | None, rate: str | None, reset: bool, as_json: bool
) -> None:
    """Show what runs and waits under each limit of the plan, or change the limit NAME.

    NAME is a table under [limits], or an entry under [tasks]. All workers follow within two seconds, and keep to it
    until the plan itself says something else of that limit.
    """
    from celeriac.control import limits

    plan = project.plan
    is_changing = reset or concurrency is not None or rate is not None
    if is_changing and name is None:
        raise click.UsageError("name the limit that is to change")
    if reset and (concurrency is not None or rate is not None):
        raise click.UsageError("--reset goes alone")
    if name is not None and is_changing:
        limits.change(plan, project.app, name, concurrency, rate)
    reports = [it for it in limits.limits(plan) if name in (None, it.name)]
    if name is not None and not reports:
        limits.limit_of(plan, name)
    if as_json:
        print_json({"limits": reports})
        return
    if not reports:
        echo("the plan limits nothing")
        return
    print_table(
        ["limit", "key", "at once", "running", "waiting", "rate", ""],
        [
            (
                it.name,
                it.key,
                it.concurrency,
                it.running,
                it.waiting,
                it.rate,
                "changed" if it.is_changed else None,
            )
            for it in reports
        ],
    )


@click.command()
@click.option("--reset", "name", metavar="NAME", help="Close this breaker now, then show all.")
@json_option
@pass_project
def breakers_command(project: Project, name: str | None, as_json: bool) -> None:
    """Show the circuit breakers of the plan, or close one."""
    from celeriac.control import breakers

    plan = project.plan
    if name is not None:
        breakers.reset(plan, name)
    reports = breakers.breakers(plan)
    if as_json:
        print_json({"breakers": reports})
        return
    now = time.time()
    print_table(
        ["breaker", "state", "for", "failures", "cool-down", "tasks"],
        [
            (
                it.name,
                it.state,
                say_age(now - it.since if it.since else None),
                f"{it.failures} of {it.of}",
                say_age(it.cool_down_s),
                ", ".join(it.tasks),
            )
            for it in reports
        ],
    )


@click.command()
@click.option(
    "--send", is_flag=True, help="Send what waits now; processes of the plan do so by themselves, too."
)
@click.option("--aside", is_flag=True, help="With --send: try what was set aside again.")
@json_option
@pass_project
def spool_command(project: Project, send: bool, aside: bool, as_json: bool) -> None:
    """Show the tasks that this host keeps until the broker is back, or send them."""
    from celeriac.control import spool

    plan = project.plan
    sent = spool.send_on(plan, project.app(), aside=aside) if send else None
    report = spool.report(plan)
    if as_json:
        print_json({"spool": report, "sent": sent})
        return
    if sent is not None:
        echo(f"sent: {sent}")
    if report is None:
        echo("the plan has no spool: sending fails while the broker is away")
        return
    echo(describe_spool(report))
    for trouble in report.troubles:
        echo(f"  set aside: {trouble}", fg="red")


def describe_spool(report: object) -> str:
    """Return a spool in one line."""
    from celeriac.control.spool import SpoolReport

    assert isinstance(report, SpoolReport)
    if not report.tasks and not report.aside:
        return f"spool: empty ({report.path})"
    waits = f"{report.tasks} waiting for the broker"
    age = f", the oldest for {say_age(report.oldest_age_s)}" if report.tasks else ""
    aside = f", {report.aside} set aside" if report.aside else ""
    full = f"{100 * report.size_bytes // report.max_size_bytes}% full"
    return f"spool: {waits}{age}{aside}, {full} ({report.path})"


@click.command()
@click.option(
    "--send", is_flag=True, help="Send what waits now; workers of the plan do so by themselves, too."
)
@click.option("--aside", is_flag=True, help="With --send: try what was set aside again.")
@json_option
@pass_project
def outbox_command(project: Project, send: bool, aside: bool, as_json: bool) -> None:
    """Show the tasks that were committed with a transaction and wait to be sent, or send them."""
    from celeriac.control import outbox

    plan = project.plan
    sent = outbox.send_now(plan, project.app(), aside=aside) if send else None
    report = outbox.report(plan, project.app)
    if as_json:
        print_json({"outbox": report, "sent": sent})
        return
    if sent is not None:
        echo(f"sent: {sent}")
    if report is None:
        echo("the plan has no outbox: no task is sent with a transaction")
        return
    echo(describe_outbox(report))
    for trouble in report.troubles:
        echo(f"  set aside: {trouble}", fg="red")


def _outbox(project: Project) -> tuple[OutboxReport | None, str | None]:
    """Return what the outbox holds, or why that cannot be said."""
    if project.plan.sending.outbox is None:
        return None, None
    from celeriac.control.outbox import report

    try:
        return report(project.plan, project.app), None
    except SendingError as error:
        return None, str(error)


def describe_outbox(report: OutboxReport) -> str:
    """Return an outbox in one line."""
    if not report.tasks and not report.aside:
        return f"outbox: empty ({report.database})"
    age = f", the oldest for {say_age(report.oldest_age_s)}" if report.tasks else ""
    aside = f", {report.aside} set aside" if report.aside else ""
    return f"outbox: {report.tasks} waiting to be sent{age}{aside} ({report.database})"
