"""`celeriac dead`: list, show, mend and replay the dead letters of a project."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from celeriac import redaction
from celeriac.cli.calls import call_options, change_of
from celeriac.cli.completion import queue_names, task_names
from celeriac.cli.context import Project, pass_project
from celeriac.cli.letters import (
    chosen,
    edited_by_hand,
    filter_options,
    ids_meant,
    open_letters,
    print_letter,
    print_letters,
    state_option,
)
from celeriac.cli.output import (
    confirmed,
    counted,
    echo,
    echo_exactly,
    json_option,
    print_json,
    print_table,
    progress,
    say_age,
)
from celeriac.private_files import make_file
from celeriac.redaction import quoted

if TYPE_CHECKING:
    from celery import Celery

    from celeriac.control.letters import LetterView, Outcome


@click.command("list")
@filter_options
@state_option
@click.option(
    "--limit", type=click.IntRange(min=1), default=50, show_default=True, help="Show the newest of them."
)
@json_option
@pass_project
def list_(project: Project, limit: int, as_json: bool, **options: Any) -> None:
    """List dead letters, the newest first."""
    wanted = chosen(**options)
    with open_letters(project) as letters:
        page = letters.page(wanted, limit)
        if as_json:
            print_json([letters.document(letter) for letter in page])
            return
        if not page:
            echo("No dead letters." if _is_plain(options) else "No dead letters match.")
            return
        print_letters(page)
        total = letters.count(wanted)
        if total > len(page):
            echo(f"\n{len(page)} of {total}; --limit shows more, `celeriac dead count` sums them up")


@click.command()
@filter_options
@state_option
@json_option
@pass_project
def count(project: Project, as_json: bool, **options: Any) -> None:
    """Count dead letters by state, reason, task and queue."""
    import time

    with open_letters(project) as letters:
        counts = letters.counts(chosen(**options))
    if as_json:
        print_json(counts)
        return
    if not counts:
        echo("No dead letters." if _is_plain(options) else "No dead letters match.")
        return
    now = time.time()
    print_table(
        ["letters", "state", "reason", "task", "queue", "last died"],
        [
            (
                each.letters,
                each.state,
                each.reason,
                each.task,
                each.queue,
                f"{say_age(now - each.last_died_at)} ago",
            )
            for each in counts
        ],
    )


@click.command()
@click.argument("letter_id", metavar="ID")
@json_option
@pass_project
def show(project: Project, letter_id: str, as_json: bool) -> None:
    """Show one letter: its call, its end, what became of it."""
    with open_letters(project) as letters:
        view = letters.show(letters.resolve(letter_id))
        if as_json:
            extra = {"unreadable": view.unreadable, "children": list(view.children)}
            print_json(letters.document(view.letter) | extra)
        else:
            print_letter(view)


@click.command()
@filter_options
@state_option
@click.option(
    "--output",
    "-o",
    type=click.Path(dir_okay=False, path_type=Path),
    help="Write to this file instead of standard output.",
)
@pass_project
def export(project: Project, output: Path | None, **options: Any) -> None:
    """Write dead letters as JSON lines.

    All fields, the newest letter first; the body is in base64, and decoded as "call" where it can be read.
    """
    with open_letters(project) as letters:
        lines = (redaction.as_json(each) for each in letters.export(chosen(**options)))
        if output is None:
            for line in lines:
                echo_exactly(line)
            return
        make_file(output)
        if output.is_file():
            output.chmod(0o600)
        written = 0
        with output.open("w") as file:
            for line in lines:
                file.write(line + "\n")
                written += 1
    echo(
        f"{written} dead letters written to {output}, which only you can read: it holds the arguments of the tasks "
        "in clear, encrypted ones too",
        err=True,
    )


def _is_plain(options: dict[str, Any]) -> bool:
    return all(value is None for value in options.values())


_ALL = click.option("--all", "everything", is_flag=True, help="All letters that wait for a decision.")
_YES = click.option("--yes", "-y", is_flag=True, help="Do not ask.")
_DRY_RUN = click.option("--dry-run", is_flag=True, help="Only say what would be done, and what would fail.")
_IDS = click.argument("ids", nargs=-1, metavar="[ID]…")
#: failures worded one by one; the rest are counted
_WORDED_MAX = 20


@click.command()
@_IDS
@filter_options
@_ALL
@click.option("--to", metavar="QUEUE", help="Another queue than each died on.", shell_complete=queue_names)
@click.option(
    "--force", is_flag=True, help="Also those whose replay broke off in the middle and may have been sent."
)
@_DRY_RUN
@_YES
@json_option
@pass_project
def replay(
    project: Project,
    *,
    ids: Sequence[str],
    everything: bool,
    to: str | None,
    force: bool,
    dry_run: bool,
    yes: bool,
    as_json: bool,
    **options: Any,
) -> int:
    """Send the messages of dead letters once more.

    Name letters, or choose them by a filter. Each letter is replayed once. The task id stays, so chains, groups
    and chords go on. Exit code 1 if one could not be replayed.
    """
    with open_letters(project) as letters:
        meant = ids_meant(letters, ids, options, everything=everything, states=("waiting", "replaying"))
        if not ids and not dry_run and not confirmed("Replay", len(meant), "dead letter", yes=yes):
            return 0
        with progress("looking at" if dry_run else "replaying", len(meant)) as advance:
            outcome = letters.replay(meant, queue=to, force=force, dry_run=dry_run, on_progress=advance)
    return _report("replay", "replayed", outcome, dry_run=dry_run, as_json=as_json)


@click.command()
@_IDS
@filter_options
@_ALL
@_DRY_RUN
@_YES
@json_option
@pass_project
def discard(
    project: Project,
    *,
    ids: Sequence[str],
    everything: bool,
    dry_run: bool,
    yes: bool,
    as_json: bool,
    **options: Any,
) -> int:
    """Set dead letters down for good.

    Name letters, or choose them by a filter. They can still be listed with --state discarded. Exit code 1 if one
    could not be discarded.
    """
    with open_letters(project) as letters:
        meant = ids_meant(letters, ids, options, everything=everything, states=("waiting",))
        if not ids and not dry_run and not confirmed("Discard", len(meant), "dead letter", yes=yes):
            return 0
        with progress("looking at" if dry_run else "discarding", len(meant)) as advance:
            outcome = letters.discard(meant, dry_run=dry_run, on_progress=advance)
    return _report("discard", "discarded", outcome, dry_run=dry_run, as_json=as_json)


@click.command()
@click.argument("letter_id", metavar="ID")
@call_options
@click.option("--task", metavar="NAME", help="Call this task instead.", shell_complete=task_names)
@json_option
@pass_project
def edit(
    project: Project,
    *,
    letter_id: str,
    args_json: str | None,
    kwargs_json: str | None,
    values: Sequence[str],
    task: str | None,
    as_json: bool,
) -> None:
    """Mend the call of a dead letter.

    Without options, in your $EDITOR. What follows the task (chain, chord, callbacks) and its id stay. The message
    as it died is kept beside it.
    """
    change = change_of(args_json, kwargs_json, values, task)
    with open_letters(project, with_tasks=True) as letters:
        full_id = letters.resolve(letter_id)
        if change is None:
            with edited_by_hand(letters, full_id) as by_hand:
                mended = None if by_hand is None else letters.edit(full_id, by_hand)
        else:
            mended = letters.edit(full_id, change)
        doubt = None if mended is None else _doubt(project.app(with_tasks=True), letters.show(full_id))
    if mended is None:
        echo("Nothing was changed.")
        return
    if doubt:
        echo(f"warning: {doubt}", err=True, fg="yellow")
    if as_json:
        print_json({"letter": mended.id, "task": mended.task, "edited_at": mended.edited_at})
    else:
        echo(f"Edited dead letter {mended.id[:8]}. Replay it: celeriac dead replay {quoted(mended.id[:8])}")


def _doubt(app: Celery, view: LetterView) -> str | None:
    """Return why the call of a letter would fail again; None if nothing speaks against it."""
    from celeriac.compat.sending import refusal

    name, call = view.letter.task or "", view.call
    if name not in app.tasks:
        return f'there is no task "{name}" here'
    why = None if call is None else refusal(app.tasks[name], call.args, call.kwargs)
    return why and f"{name} does not take these arguments: {why}"


def _report(verb: str, done: str, outcome: Outcome, *, dry_run: bool, as_json: bool) -> int:
    """Print what a verb came to and return the exit code."""
    if as_json:
        print_json({"dry_run": dry_run, done: outcome.done, "failed": outcome.failed})
    else:
        letters = counted(len(outcome.done), "dead letter")
        echo(f"Would {verb} {letters}." if dry_run else f"{done.capitalize()} {letters}.")
        for failure in outcome.failed[:_WORDED_MAX]:
            echo(failure.error, err=True, fg="red" if sys.stderr.isatty() else None)
        if len(outcome.failed) > _WORDED_MAX:
            echo(f"… and {len(outcome.failed) - _WORDED_MAX} more failed", err=True)
    return 1 if outcome.failed else 0


@click.group()
def dead_command() -> None:
    """List, show, edit and replay dead letters.

    A task that failed for good is kept as a letter: its exact message, with reason and traceback. An ID may be
    shortened to any unique beginning.
    """


for each in (list_, count, show, replay, edit, discard, export):
    dead_command.add_command(each)
