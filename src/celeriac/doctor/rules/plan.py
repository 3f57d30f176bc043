"""Rules for the plan and its app."""

from __future__ import annotations

from collections.abc import Iterator

from celeriac.control.verdict import format_local_time
from celeriac.doctor.fast_paths import inactive_reason_by_fast_path
from celeriac.doctor.finding import Finding, Subject, format_once_or_n_times, format_short_name_list, rule
from celeriac.doctor.snapshot import SystemSnapshot
from celeriac.errors import PlanError
from celeriac.redaction import shell_quote
from celeriac.units import format_elapsed_seconds


@rule(code="DOC-001", name="plan", level="trouble")
def check_plan_is_valid(snapshot: SystemSnapshot) -> Iterator[Finding]:
    """The plan has errors or warnings.

    These are the findings of `celeriac check`, with their own codes. An error is trouble, and a warning is advice.
    """
    for problem in snapshot.problems:
        if isinstance(problem, PlanError):
            yield Finding(
                code=problem.code,
                at=problem.at or "the plan",
                message=problem.message,
                fix=problem.fix or "correct the plan at this location",
                facts={"known": ", ".join(problem.known)} if problem.known else {},
                level="trouble" if problem.severity == "error" else "advice",
            )


@rule(code="DOC-002", name="app-import", level="trouble")
def check_app_imports(snapshot: SystemSnapshot) -> Iterator[Finding]:
    """The app or one of its task modules cannot be imported.

    No worker can start, and none of its tasks can be sent.
    """
    for problem in snapshot.problems:
        if not isinstance(problem, PlanError):
            yield Finding(
                at=problem.at or "the app",
                message=problem.message,
                fix=problem.fix or "fix the code at this location",
                facts={"error": problem.code},
            )


@rule(code="DOC-003", name="task-unknown", level="trouble", reads=("letters",))
def check_unregistered_tasks(snapshot: SystemSnapshot) -> Iterator[Finding]:
    """Tasks were sent that no worker knows.

    The task was renamed, its module is not among the imports, or a sender is newer than the workers.
    """
    for count in snapshot.letters.result():
        if count.reason == "unknown-task":
            name = count.task or "a task without a name"
            yield Finding(
                at=f"queue {count.queue}",
                subject=Subject("dead-letters", count.task or ""),
                message=f"no worker knew {name}, which was sent {format_once_or_n_times(count.letters)}",
                fix="add its module to [celeriac].imports, restart the workers, then run: "
                f"celeriac dead replay --task {shell_quote(count.task or '*')}",
                facts={
                    "task": count.task,
                    "letters": count.letters,
                    "last": format_local_time(count.last_died_at),
                },
            )


@rule(code="DOC-004", name="plan-newer", level="advice", reads=("up", "pulses"))
def check_plan_changed_since_start(snapshot: SystemSnapshot) -> Iterator[Finding]:
    """The plan was changed after this host's processes started.

    They are still using the earlier plan.
    """
    source = snapshot.plan.source
    if source is None:
        return
    written_at = source.stat().st_mtime
    up = snapshot.up.result()
    started = (
        {process.name: process.since for process in up.processes if process.since is not None} if up else {}
    )
    for worker in snapshot.pulses.result():
        if worker.alive:
            started.setdefault(worker.name.partition("@")[0], snapshot.now - worker.up_s)
    older = sorted(name for name, since in started.items() if since < written_at)
    if older:
        yield Finding(
            at=str(source),
            message=f"the plan was changed {format_elapsed_seconds(snapshot.now - written_at)} ago, "
            f"after {format_short_name_list(older)} started",
            fix="restart them; celeriac up --reload does that automatically",
            facts={"written": format_local_time(written_at), "started before": ", ".join(older)},
        )


@rule(code="DOC-005", name="fast-path-inactive", level="advice")
def check_fast_paths_active(snapshot: SystemSnapshot) -> Iterator[Finding]:
    """A fast path is inactive, so tasks use Celery's own slower code.

    Each fast path replaces library functions, and is used only with versions of them that it was tested against.
    `CELERIAC_SLOW_PATHS` also turns paths off. Behaviour and guarantees are the same either way.
    """
    states = inactive_reason_by_fast_path()
    inactive = {name: reason for name, reason in states.items() if reason is not None}
    if inactive:
        yield Finding(
            at="installed packages",
            message=f"{len(inactive)} of {len(states)} fast paths are inactive: {', '.join(inactive)}",
            fix="for full speed, unset CELERIAC_SLOW_PATHS and upgrade Celeriac, Celery and kombu",
            facts=dict(inactive),
        )


@rule(code="DOC-006", name="sender-without-plan", level="advice", reads=("unplanned",))
def check_senders_use_plan(snapshot: SystemSnapshot) -> Iterator[Finding]:
    """Tasks were sent by a process that does not use the plan.

    The plan's routes, `max_wait` and sending limits do not apply to them. This checks up to 200 queued tasks in each
    queue of an adopted app on Redis.
    """
    for queue, tasks in snapshot.unplanned.result().items():
        yield Finding(
            at=f"queue {queue}",
            message=f"{format_short_name_list(tasks)} came from a process that does not use the plan, "
            "so the plan's routes, "
            "max_wait and sending limits do not apply",
            fix="call celeriac.adopt(app) in every process that sends tasks, after the app is configured",
            facts={"tasks": ", ".join(tasks)},
        )
