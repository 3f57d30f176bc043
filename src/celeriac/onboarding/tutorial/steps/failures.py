"""The tutorial steps about retries, dead letters and killed workers."""

import json
import time
from functools import partial

from celeriac.control.deadletters.service import letter_filter
from celeriac.deadletters import CallEdit
from celeriac.errors import TutorialError
from celeriac.onboarding.tutorial.session import TutorialSession
from celeriac.plan.brokers import connection_capabilities
from celeriac.units import format_count
lazy from celeriac.onboarding.tutorial.roles import TaskCall
lazy from celeriac.records import Letter, RunRecord

_NO_RECORDS = "this step needs task history, and the plan has no [records] table."
_HOW_TO_CHOOSE = 'set "{0}" and "{0}_args".'
#: How many times to try to kill a worker while its task is running.
_TRIES = 3


def retry_skip_reason(session: TutorialSession) -> str | None:
    """Return why the retry step must be skipped, or None."""
    if session.roles.flaky is None:
        return "this step needs a task that succeeds after a retry; " + _HOW_TO_CHOOSE.format("flaky")
    return _NO_RECORDS if session.plan.records is None else None


def dead_letter_skip_reason(session: TutorialSession) -> str | None:
    """Return why the dead letter step must be skipped, or None."""
    if session.roles.failing is None:
        return "this step needs a task that fails permanently; " + _HOW_TO_CHOOSE.format("failing")
    return None


def killed_worker_skip_reason(session: TutorialSession) -> str | None:
    """Return why the killed worker step must be skipped, or None."""
    if session.roles.long is None:
        return "this step needs a task that runs for several seconds; " + _HOW_TO_CHOOSE.format("long")
    return _NO_RECORDS if session.plan.records is None else None


def demonstrate_retries(session: TutorialSession) -> None:
    """Show a task that succeeds after retries."""
    screen, roles = session.screen, session.roles
    flaky = _require_step_task_is_configured(roles.flaky)
    screen.print_text(
        """This task calls a service that is temporarily unavailable. Its policy in the plan sets the number of retries
        and the delay. Between attempts, the task waits in the broker and does not occupy a worker."""
    )
    screen.print_code(f"{flaky}")
    screen.print_hint("the first attempts fail, and the last one succeeds.")
    session.prompt.wait("send it")
    requests_before = roles.asked() if roles.asked else 0
    sent = session.send_task(flaky)
    session.wait_until("the task to succeed", lambda: session.have_all_succeeded(sent))
    record = session.wait_until("the run to be recorded", lambda: _find_run_if_succeeded(session, sent))
    screen.print_command_output(f"celeriac runs show {sent[:8]}", _format_run_history(record))
    attempts = record.outcome.attempts
    if roles.asked is not None:
        request_count = roles.asked() - requests_before
        session.print_check_and_raise_if_failed(
            f"it ran {attempts} times; the service received {request_count} calls and answered the last one",
            held=attempts == request_count > 1,
        )
    else:
        session.print_check_and_raise_if_failed(
            f"it ran {attempts} times and succeeded", held=attempts > 1, found="it ran once"
        )


def demonstrate_dead_letter_replay(session: TutorialSession) -> None:
    """Show a failed task's dead letter, then edit and replay it."""
    screen, roles = session.screen, session.roles
    failing = _require_step_task_is_configured(roles.failing)
    screen.print_text(
        """When a task has no retries left, its message is stored as a dead letter, along with the error and the
        traceback. It stays there until you replay or discard it."""
    )
    screen.print_code(f"{failing}")
    screen.print_hint("the dead letter shows the error.")
    session.prompt.wait("send it")
    sent = session.send_task(failing)
    letters = session.wait_until(
        "the dead letter to be recorded", lambda: _dead_letters_for_task(session, sent)
    )
    found = letters[0]
    screen.print_command_output(
        "celeriac dead list",
        [
            f"{found.id[:8]}  {found.task}  {found.reason}  attempts {found.attempts}",
            f"{found.exception}: {found.message}",
        ],
    )
    session.print_check_and_raise_if_failed(
        f"1 dead letter: {found.reason} after {format_count(found.attempts, 'attempt')}",
        held=len(letters) == 1,
        found=f"{len(letters)} dead letters",
    )
    if roles.mended is None:
        return
    screen.print_text(
        """Now correct the arguments and replay the dead letter. The task keeps its id, so its result is
        stored under the id that the caller already has."""
    )
    screen.print_command(f"celeriac dead edit {found.id[:8]} --args '{json.dumps(list(roles.mended))}'")
    screen.print_command(f"celeriac dead replay {found.id[:8]}")
    session.prompt.wait("edit and replay it")
    session.letters.edit(found.id, CallEdit(args=list(roles.mended)))
    outcome = session.letters.replay([found.id])
    session.print_check_and_raise_if_failed(
        "1 dead letter was replayed", held=len(outcome.done) == 1, found=str(outcome.failed)
    )
    session.wait_until("the replayed task to succeed", lambda: session.counts.has_succeeded(sent))
    state = session.letters.show(found.id).letter.state
    result = str(session.app.AsyncResult(sent).result)[:60]
    session.print_check_and_raise_if_failed(
        f"the task returned {result}; its dead letter is marked {state}",
        held=state == "replayed",
        found=f"its dead letter is marked {state}",
    )


def demonstrate_killed_worker_recovery(session: TutorialSession) -> None:
    """Kill a worker during a task, and show that another worker runs the task."""
    screen = session.screen
    long = _require_step_task_is_configured(session.roles.long)
    if not _broker_requeues_immediately(session):
        screen.print_text(
            """Skipped: this broker redelivers a dead worker's task only after the visibility timeout, which is an
            hour."""
        )
        return
    screen.print_text(
        """A worker can die at any time, for example when it runs out of memory. A task is acknowledged only after it
        finishes, so a dead worker's task returns to its queue and another worker runs it."""
    )
    screen.print_text("First, start a second worker that can take over.")
    screen.print_command(f"celeriac worker {session.heavy_pool} --replica 2")
    screen.print_code(f"{long}")
    screen.print_hint("the worker that runs the task is killed, and the other worker runs it again.")
    session.prompt.wait("start it, send the task, and kill its worker")
    names = [session.ensure_worker(session.heavy_pool), session.ensure_worker(session.heavy_pool, 2)]
    # On a busy machine, the task can finish before its start is recorded.
    for _ in range(_TRIES):
        sent = session.send_task(long)
        victim = session.wait_until(
            "a worker to run it", partial(_worker_that_last_started_task, session, sent, names)
        )
        was_running = not session.counts.has_succeeded(sent)
        if was_running:
            break
    pid = session.processes.kill(victim)
    killed_at = time.monotonic()
    screen.print_warning(f"kill -9 {pid}: killed {victim} and its child processes")
    survivor = next(name for name in names if name != victim)
    session.print_check_and_raise_if_failed(
        "the task was still running",
        held=was_running,
        found="the task had just finished; try again",
    )
    with screen.show_live_queues() as display:
        show = lambda: display.redraw(session.count_messages_in_queues())  # noqa: E731
        session.wait_until(
            "another worker to run it",
            lambda: _worker_that_last_started_task(session, sent, [survivor]),
            look=show,
        )
        recovery_s = time.monotonic() - killed_at
        session.wait_until("the task to succeed", lambda: session.have_all_succeeded(sent), look=show)
    screen.print_passed_check(f"{survivor} ran it {recovery_s:.1f} s after the kill, and it succeeded")
    record = session.wait_until("the run to be recorded", lambda: _find_run_if_succeeded(session, sent))
    screen.print_command_output(f"celeriac runs show {sent[:8]}", _format_run_history(record))
    session.print_check_and_raise_if_failed(
        f"the task started {record.outcome.attempts} times and was not lost",
        held=record.outcome.attempts == 2,
        found=f"the history has {record.outcome.attempts} attempts",
    )


def _require_step_task_is_configured(call: TaskCall | None) -> TaskCall:
    if call is None:
        raise TutorialError("TUTOR-023", "no task is configured for this step.", fix="skip the step")
    return call


def _find_run_if_succeeded(session: TutorialSession, task_id: str) -> RunRecord | None:
    record = session.counts.find_recorded_run(task_id)
    return record if record is not None and record.outcome.state == "succeeded" else None


def _worker_that_last_started_task(session: TutorialSession, task_id: str, names: list[str]) -> str | None:
    """Return which of these workers started the task most recently, according to the history."""
    record = session.counts.find_recorded_run(task_id)
    if record is None or record.outcome.state not in ("running", "succeeded"):
        return None
    running = [event for event in record.run.history if event.state == "running" and event.worker]
    worker = running[-1].worker if running else None
    return next((name for name in names if worker and worker.startswith(f"{name}@")), None)


def _dead_letters_for_task(session: TutorialSession, task_id: str) -> list[Letter]:
    return [
        candidate
        for candidate in session.letters.page(letter_filter(), limit=1000)
        if candidate.task_id == task_id
    ]


def _format_run_history(record: RunRecord) -> list[str]:
    first = record.run.history[0].at
    return [
        f"{event.at - first:5.1f}s  {event.state:<10}{event.worker or ''}"
        for event in record.run.history
        if event.state not in ("received", "returned")
    ]


def _broker_requeues_immediately(session: TutorialSession) -> bool:
    return connection_capabilities(session.app.connection_for_read()).returns_at_once
