"""Shell completion for commands and for the names in the plan."""

import contextlib
from collections.abc import Callable, Iterable

import click
lazy from click.shell_completion import get_completion_class

from celeriac.cli.context import Project
from celeriac.cli.output import echo_unredacted
from celeriac.errors import CeleriacError
lazy from celeriac.cli.main import cli
lazy from celeriac.plan import Plan


@click.command()
@click.argument("shell", type=click.Choice(["bash", "zsh", "fish"]))
def completion_command(shell: str) -> None:
    """Print the completion script for SHELL.

    \b
    bash: celeriac completion bash > ~/.local/share/bash-completion/completions/celeriac
    zsh:  celeriac completion zsh > "${fpath[1]}/_celeriac"
    fish: celeriac completion fish > ~/.config/fish/completions/celeriac.fish
    """
    completion_class = get_completion_class(shell)
    assert completion_class is not None
    echo_unredacted(completion_class(cli, {}, "celeriac", "_CELERIAC_COMPLETE").source())


def complete_pool_names(ctx: click.Context, param: click.Parameter, incomplete: str) -> list[str]:
    """Return the plan's pool names that start with the text typed so far, for shell completion."""
    return _plan_names_with_prefix(incomplete, ctx, lambda plan: plan.pools)


def complete_task_names(ctx: click.Context, param: click.Parameter, incomplete: str) -> list[str]:
    """Complete the task names in the plan's schedules and policies. Importing the app would be too slow."""

    def task_names_in_plan(plan: Plan) -> Iterable[str]:
        exact = (name for name in plan.tasks if "*" not in name and "?" not in name and "[" not in name)
        return {*exact, *(schedule.task for schedule in plan.schedules.values())}

    return _plan_names_with_prefix(incomplete, ctx, task_names_in_plan)


def complete_queue_names(ctx: click.Context, param: click.Parameter, incomplete: str) -> list[str]:
    """Return the plan's queue names that start with the text typed so far, for shell completion."""
    return _plan_names_with_prefix(incomplete, ctx, lambda plan: plan.queues)


def complete_schedule_names(ctx: click.Context, param: click.Parameter, incomplete: str) -> list[str]:
    """Return the plan's schedule names that start with the text typed so far, for shell completion."""
    return _plan_names_with_prefix(incomplete, ctx, lambda plan: plan.schedules)


def _plan_names_with_prefix(
    incomplete: str, ctx: click.Context, names: Callable[[Plan], Iterable[str]]
) -> list[str]:
    project = ctx.find_root().ensure_object(Project)
    # Offer no names if the plan is missing or invalid.
    with contextlib.suppress(CeleriacError):
        if project.plan_file is not None:
            return sorted(name for name in names(project.declared_plan) if name.startswith(incomplete))
    return []
