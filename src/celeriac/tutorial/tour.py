"""The tutorial's steps, in order."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from difflib import get_close_matches

from celeriac.errors import TutorialError
from celeriac.tutorial.processes import exit_if_signalled
from celeriac.tutorial.session import Session
from celeriac.tutorial.steps import failures, queues, schedules


@dataclass(frozen=True)
class Step:
    """One step of the tutorial.

    Attributes:
        alone: The setup to run if the previous step was skipped.
        needs: Returns why the step must be skipped, or None.
    """

    name: str
    title: str
    play: Callable[[Session], None]
    alone: Callable[[Session], None] = queues.start_skipped_processes
    needs: Callable[[Session], str | None] = lambda _: None


STEPS: tuple[Step, ...] = (
    Step("baseline", "Empty queues", queues.empty_queues_step, queues.no_setup),
    Step("first", "Send a task with no worker running", queues.first_task_step, queues.no_setup),
    Step("workers", "Start the workers", queues.start_workers_step, queues.no_setup),
    Step("chain", "Run a chain", queues.chain_step),
    Step("bulk", "Run many chains", queues.bulk_send_step),
    Step("retry", "Retry a failing task", failures.retry_step, needs=failures.retry_skip_reason),
    Step(
        "letter",
        "Edit and replay a dead letter",
        failures.dead_letter_step,
        needs=failures.dead_letter_skip_reason,
    ),
    Step(
        "killed",
        "Kill a worker during a task",
        failures.killed_worker_step,
        needs=failures.killed_worker_skip_reason,
    ),
    Step("schedule", "Run a periodic task", schedules.schedule_step, needs=schedules.schedule_skip_reason),
    Step("watch", "Monitor your tasks", queues.monitoring_step),
)


def select_steps(names: Sequence[str]) -> tuple[Step, ...]:
    """Return the named steps in tutorial order, or all steps if `names` is empty.

    Raises:
        TutorialError: If a name is unknown.
    """
    known = [step.name for step in STEPS]
    for name in names:
        if name not in known:
            close = get_close_matches(name, known, n=1)
            raise TutorialError(
                "TUTOR-002",
                f'there is no step "{name}".',
                at="--step",
                known=known,
                fix=f'write "{close[0]}"' if close else "use one of the known steps",
            )
    return tuple(step for step in STEPS if not names or step.name in names)


def run_steps(session: Session, steps: Sequence[Step]) -> None:
    """Run the steps.

    Raises:
        TutorialError: If a step's check fails.
    """
    queues.require_idle_broker(session)
    before: Step | None = None
    for number, step in enumerate(steps, start=1):
        session.screen.print_step_heading(number, len(steps), step.title)
        lacks = step.needs(session)
        if lacks is not None:
            session.screen.print_text(f"Skipped: {lacks}")
            continue
        if before is None or STEPS.index(before) + 1 != STEPS.index(step):
            step.alone(session)
        step.play(session)
        exit_if_signalled()
        before = step
