"""The tutorial step about periodic tasks."""

import time
from contextlib import closing, nullcontext
from datetime import datetime

from celeriac.control.scheduling.schedules import ScheduleService
from celeriac.onboarding.tutorial.session import TutorialSession

#: The step waits for this many occurrences if they are due within _SOON_S. Otherwise it runs the schedule manually.
_OCCURRENCES = 3
_SOON_S = 20.0


def schedule_skip_reason(session: TutorialSession) -> str | None:
    """Return why the schedule step must be skipped, or None."""
    if session.roles.schedule is None and session.roles.ticking is None:
        return 'this step needs a schedule that is safe to run now; set "schedule".'
    return None


def demonstrate_periodic_task(session: TutorialSession) -> None:
    """Show that each occurrence is sent once. If no occurrence is due soon, run the schedule manually."""
    roles = session.roles
    temporary_schedule = (
        roles.ticking() if roles.schedule is None and roles.ticking else nullcontext(str(roles.schedule))
    )
    with temporary_schedule as name, closing(ScheduleService(session.app)) as schedules:
        occurrences = schedules.upcoming_runs([name], _OCCURRENCES)[0].slots
        session.screen.print_text(
            """The beat process sends scheduled tasks. You can run several beats: they elect a leader, so each scheduled
            time (a slot) is sent once."""
        )
        if roles.schedule is None:
            session.screen.print_text(f"This step adds a temporary periodic task, {name}, to the admin.")
        if occurrences and occurrences[-1] - time.time() < _SOON_S:
            _start_beat_and_watch_scheduled_runs(session, schedules, name)
        else:
            _run_schedule_manually(session, schedules, name, occurrences)


def _start_beat_and_watch_scheduled_runs(
    session: TutorialSession, schedules: ScheduleService, name: str
) -> None:
    screen = session.screen
    screen.print_command("celeriac beat")
    screen.print_command("celeriac schedule list")
    screen.print_hint(f"{name} is sent repeatedly. The tutorial waits for {_OCCURRENCES} slots.")
    session.prompt.wait("start the beat")
    session.ensure_beat()
    fired: dict[float, str] = {}

    def has_fired_enough_times() -> bool:
        report = schedules.schedule_reports([name])[0]
        if report.last_slot is not None and report.task_id is not None and report.last_slot not in fired:
            fired[report.last_slot] = report.task_id
            screen.print_text(
                f"{datetime.fromtimestamp(report.last_slot):%H:%M:%S}  {report.task} sent as {report.task_id[:8]}"
            )
        return len(fired) >= _OCCURRENCES

    session.wait_until(f"{_OCCURRENCES} slots of {name}", has_fired_enough_times)
    session.processes.stop("beat")
    session.sent.extend(fired.values())
    session.wait_until("their tasks to succeed", lambda: session.have_all_succeeded(*fired.values()))
    session.print_check_and_raise_if_failed(
        f"{len(fired)} slots, {len(set(fired.values()))} tasks, all of them succeeded",
        held=len(set(fired.values())) == len(fired),
    )
    if session.plan.records is not None:
        runs = session.wait_until(
            "their runs to be recorded",
            lambda: (
                [
                    run
                    for run in map(session.counts.find_recorded_run, fired.values())
                    if run and run.outcome.ended_at
                ]
                if all(map(session.counts.find_recorded_run, fired.values()))
                else []
            ),
        )
        session.print_check_and_raise_if_failed(
            "each of them ran once", held=all(run.outcome.attempts == 1 for run in runs)
        )


def _run_schedule_manually(
    session: TutorialSession, schedules: ScheduleService, name: str, occurrences: tuple[float, ...]
) -> None:
    screen = session.screen
    screen.print_command_output(
        f"celeriac schedule next {name}",
        [f"{datetime.fromtimestamp(occurrence):%a %d %b %H:%M:%S}" for occurrence in occurrences],
    )
    screen.print_command(f"celeriac schedule run {name}")
    screen.print_hint("the task runs now, in addition to its scheduled times.")
    session.prompt.wait("run it now")
    sent = schedules.run_now(name)
    session.sent.append(sent)
    session.wait_until("its task to succeed", lambda: session.have_all_succeeded(sent))
    screen.print_passed_check(f"{name} was sent as {sent[:8]} and succeeded")
