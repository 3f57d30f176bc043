"""`celeriac stats`: per-task statistics and recommended pool settings."""

import sys
from contextlib import closing, redirect_stdout
from functools import partial

import click

from celeriac.cli.completion import complete_queue_names, complete_task_names
from celeriac.cli.context import Project, pass_observing_project
from celeriac.cli.output import echo, json_option, print_json, print_table
from celeriac.units import format_count, format_latency
lazy from celeriac.doctor.advice import read_pool_advice
lazy from celeriac.observe.sizing import MIB
lazy from celeriac.observe.task_stats import Percentiles, compute_task_statistics
lazy from celeriac.records.stats import PERIODS, StatsStore
lazy from celeriac.runtime import System


@click.command()
@click.option(
    "--period",
    type=click.Choice(["hour", "day", "week"]),
    default="day",
    show_default=True,
    help="The time range.",
)
@click.option("--task", shell_complete=complete_task_names, help="Only this task.")
@click.option("--queue", shell_complete=complete_queue_names, help="Only the tasks of this queue.")
@json_option
@pass_observing_project
def stats_command(
    project: Project, *, period: str, task: str | None, queue: str | None, as_json: bool
) -> None:
    """Show statistics for each task, and recommend pool settings.

    The statistics come from the task history, which needs a [records] table in the plan and a running recorder.
    Recommendations are based on all tasks of a pool, whatever the filters, including those that are waiting or running.
    """
    plan = project.declared_plan
    with closing(StatsStore(plan.state, plan.folder)) as stats:
        tasks = compute_task_statistics(stats.totals_by_task(PERIODS[period], task=task, queue=queue))
        load_app = partial(project.app, with_tasks=True)
        # The app's own output must not become part of the JSON. Several threads ask for the app, and redirections
        # of their own would overlap and never restore the stream.
        with redirect_stdout(sys.stderr):
            pools = read_pool_advice(
                System(project.plan_with_reachable_broker(), load_app), stats, PERIODS[period]
            )
    if as_json:
        print_json({"period": period, "tasks": tasks, "pools": pools})
        return
    if not tasks:
        hint = (
            "Add a [records] table to the plan."
            if plan.records is None
            else "Check that a recorder is running."
        )
        echo(f"No matching tasks were recorded in the last {period}. {hint}")
        return
    print_table(
        ["task", "count", "failed", "run p50/p95/p99", "wait p50/p95/p99", "cpu", "peak memory"],
        [
            [
                row.task,
                row.count,
                f"{row.failure_rate:.1%}",
                _format_percentiles(row.run_s),
                _format_percentiles(row.wait_s),
                format_latency(row.cpu_s),
                row.peak_memory_bytes and f"{row.peak_memory_bytes / MIB:.0f} MiB",
            ]
            for row in tasks
        ],
    )
    for advice in pools:
        echo(f"\n# From {format_count(advice.attempts, 'attempt')} in the last {period}\n{advice.toml}")


def _format_percentiles(percentiles: Percentiles) -> str:
    return "/".join(map(format_latency, (percentiles.p50, percentiles.p95, percentiles.p99)))
