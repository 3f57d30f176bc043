"""`celeriac send --from`: check the calls of a file, and print or send them."""

import sys
from collections.abc import Sequence
from functools import partial
from typing import BinaryIO, NamedTuple

lazy from celery import Celery
lazy from celery.result import AsyncResult

from celeriac import redaction
from celeriac.cli.call_files import MAX_FILE_BYTES, SPLIT_FIX, CallFile, Record
from celeriac.cli.output import echo, echo_unredacted, print_json, progress_reporter
from celeriac.control.actions.submitting import BATCH_SIZE, TaskCall, submit_many
from celeriac.errors import CeleriacError, CommandError, SendingError, SuperviseError
from celeriac.internals.sending import describe_argument_mismatch
from celeriac.publish.rehearsal import Rehearsal
from celeriac.units import format_count
lazy from celeriac.cli.parameters import TaskParameters
lazy from celeriac.plan import Plan


class NumberedCall(NamedTuple):
    """A call, and the line on which its record starts."""

    line: int
    call: TaskCall


def read_calls(
    app: Celery,
    shared: TaskCall,
    parameters: TaskParameters,
    source: BinaryIO | None,
    *,
    file_format: str | None = None,
    target: str | None = None,
    encoding: str | None = None,
    decimal: str | None = None,
    ignored: Sequence[str] = (),
    has_header: bool | None = None,
    date_format: str | None = None,
    has_no_totals: bool = False,
    start_line: int | None = None,
) -> list[NumberedCall]:
    """Return `shared` extended by each record of a file, or by itself if there is no file.

    Raises:
        CommandError: If the file is malformed, or the task does not take the arguments of a record.
        SendingError: If a record is too large or too deep.
    """
    name, records = None, [Record(1, [], {})]
    if source is not None:
        name = "standard input" if source is sys.stdin.buffer else source.name
        note = partial(echo, err=True)
        file = CallFile(
            name,
            parameters,
            note,
            len(shared.args),
            target,
            decimal,
            ignored,
            has_header,
            date_format,
            has_no_totals,
        )
        try:
            records = file.read(source.read(MAX_FILE_BYTES + 1), file_format, encoding)
        except MemoryError:
            records = []
        # Until the handler has ended, the exception keeps the memory in use.
        if not records:
            raise CommandError(
                "UP-025", "the file does not fit in memory, so nothing was sent", at=name, fix=SPLIT_FIX
            )
    task = app.tasks.get(shared.task)
    rehearsal = Rehearsal(app, shared.task)
    calls = []
    for line, args, kwargs in records:
        call = shared._replace(args=[*shared.args, *args], kwargs={**shared.kwargs, **kwargs})
        if repeated := sorted(shared.kwargs.keys() & kwargs.keys()):
            problem: str | None = f"{repeated[0]} is also given with --kwarg"
        else:
            problem = None if task is None else describe_argument_mismatch(task, call.args, call.kwargs)
        if problem is not None:
            raise CommandError(
                "UP-022",
                f"{shared.task} does not take these arguments: {problem}",
                at=name and f"{name}:{line}",
                known=parameters.named,
                fix="see the task's signature; --ignore NAME skips a key, and --as NAME passes each record whole",
            )
        if line < (start_line or 1):
            continue
        try:
            rehearsal.require_sendable(call.args, call.kwargs)
        except SendingError as error:
            error.at = name and f"{name}:{line}"
            raise
        calls.append(NumberedCall(line, call))
    if not calls:
        raise CommandError(
            "UP-025", f"the file has no calls from line {start_line} on", at=name, fix="lower --start-line"
        )
    return calls


def print_calls(calls: Sequence[NumberedCall]) -> None:
    """Print the arguments of each call as a line of JSON."""
    for _, call in calls:
        echo_unredacted(redaction.to_redacted_json({"args": call.args, "kwargs": call.kwargs}))


def send_calls(plan: Plan, app: Celery, calls: Sequence[NumberedCall], *, as_json: bool) -> None:
    """Send the calls with a progress bar, and print the ids of those that were sent.

    Raises:
        SuperviseError: UP-027 if not all of them were sent.
    """
    task = calls[0].call.task
    task_ids: list[str] = []
    try:
        with progress_reporter(f"sending {task}", len(calls)) as advance:

            def count_batch(sent: list[AsyncResult]) -> None:
                task_ids.extend(str(result.id) for result in sent)
                advance(len(sent))

            submit_many(plan, app, [call for _, call in calls], count_batch)
    except (Exception, KeyboardInterrupt) as error:  # Each broker and serializer has its own exceptions.
        if len(task_ids) == len(calls):
            raise
        raise _incomplete_error(calls, len(task_ids), error) from error
    finally:
        # The progress bar would redirect these lines to standard error.
        if as_json:
            print_json({"task": task, "task_ids": task_ids})
        elif task_ids:
            echo("\n".join(task_ids))
    echo(f"sent {format_count(len(task_ids), 'call')}", err=True)


def _incomplete_error(calls: Sequence[NumberedCall], sent: int, error: BaseException) -> SuperviseError:
    batch = calls[sent : sent + BATCH_SIZE]
    first, last = batch[0].line, batch[-1].line
    is_certain = isinstance(error, CeleriacError) and error.sent_nothing
    doubt = "" if is_certain else f", and those of lines {first} to {last} may have been"
    reason = error.message if isinstance(error, CeleriacError) else str(error) or type(error).__name__
    shares_line = sent > 0 and calls[sent - 1].line == first
    return SuperviseError(
        "UP-027",
        f"{sent} of {format_count(len(calls), 'call')} were sent{doubt}. Sending stopped: {reason}",
        fix=f"remove the cause, and continue with a file that lacks the first {sent} calls"
        if shares_line
        else f"remove the cause, and continue with --start-line {first}",
    )
