"""The rule for tasks that must succeed regularly."""

from collections.abc import Iterator

from celeriac.doctor.finding import Finding, Subject, round_to_ms, rule
from celeriac.doctor.readings.snapshot import SystemSnapshot
from celeriac.redaction import shell_quote
from celeriac.units import format_count, format_duration, format_local_time


@rule(code="DOC-218", name="task-overdue", level="trouble", reads=("successes",))
def check_overdue_tasks(snapshot: SystemSnapshot) -> Iterator[Finding]:
    """A task has not succeeded within its `succeeds_every`.

    The work that it must do regularly is not being done.

    With a `key`, it applies to each key that has succeeded before, until that is retired. For a task that has never
    succeeded, the time counts from when a worker or a check first saw the setting.
    """
    for report in snapshot.successes.result():
        if not report.overdue:
            continue
        first, *others = report.overdue
        key = first.key or ""
        subject = f'the key "{key}"' if key else report.task
        message = f"{subject} has never succeeded"
        if first.succeeded_at is not None:
            message = f"{subject} last succeeded at {format_local_time(first.succeeded_at)}"
        message += f", and must succeed every {format_duration(report.every)}"
        if others:
            message += f"; {format_count(len(others), 'other key', 'is', 'are')} overdue too"
        fix = "check that it is being sent, and look for failed or waiting calls"
        commands: tuple[str, ...] = ()
        if key:
            commands = (f"celeriac doctor --retire {shell_quote(key)}",)
            fix += f"; if the key is no longer in use, retire it: {commands[0]}"
        yield Finding(
            title=f"{report.task} has not succeeded in time",
            message=message,
            fix=fix,
            commands=commands,
            subject=Subject("task-name", report.task),
            at=f"task {report.task}",
            task=report.task,
            facts={"late_s": round_to_ms(first.late_by.total_seconds())},
            affected=len(report.overdue) if key else 0,
            unit="key",
            quoted_key=key,
            limit_key=key,
            other_keys=len(others),
        )
