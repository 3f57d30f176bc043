"""The tutorial's steps, in order."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from celeriac.errors import TutorialError
from celeriac.onboarding.tutorial.processes import exit_if_signalled
from celeriac.onboarding.tutorial.session import TutorialSession
from celeriac.onboarding.tutorial.steps import failures, queues, schedules
from celeriac.plan.report import closest_match


@dataclass(frozen=True)
class TutorialStep:
    """One step of the tutorial.

    Attributes:
        alone: The setup to run if the previous step was skipped.
        needs: Returns why the step must be skipped, or None.
    """

    name: str
    title: str
    play: Callable[[TutorialSession], None]
    alone: Callable[[TutorialSession], None] = queues.start_processes_of_skipped_steps
    needs: Callable[[TutorialSession], str | None] = lambda _: None


STEPS: tuple[TutorialStep, ...] = (
    TutorialStep("baseline", "Empty queues", queues.demonstrate_empty_queues, queues.skip_step_setup),
    TutorialStep(
        "first",
        "Send a task with no worker running",
        queues.demonstrate_sending_without_workers,
        queues.skip_step_setup,
    ),
    TutorialStep("workers", "Start the workers", queues.demonstrate_starting_workers, queues.skip_step_setup),
    TutorialStep("chain", "Run a chain", queues.demonstrate_task_chain),
    TutorialStep("bulk", "Run many chains", queues.demonstrate_sending_many_chains),
    TutorialStep(
        "retry", "Retry a failing task", failures.demonstrate_retries, needs=failures.retry_skip_reason
    ),
    TutorialStep(
        "letter",
        "Edit and replay a dead letter",
        failures.demonstrate_dead_letter_replay,
        needs=failures.dead_letter_skip_reason,
    ),
    TutorialStep(
        "killed",
        "Kill a worker during a task",
        failures.demonstrate_killed_worker_recovery,
        needs=failures.killed_worker_skip_reason,
    ),
    TutorialStep(
        "schedule",
        "Run a periodic task",
        schedules.demonstrate_periodic_task,
        needs=schedules.schedule_skip_reason,
    ),
    TutorialStep("watch", "Monitor your tasks", queues.show_monitoring_commands),
)


def select_steps(names: Sequence[str]) -> tuple[TutorialStep, ...]:
    """Return the named steps in tutorial order, or all steps if `names` is empty.

    Raises:
        TutorialError: If a name is unknown.
    """
    known = [step.name for step in STEPS]
    for name in names:
        if name not in known:
            close = closest_match(name, known)
            raise TutorialError(
                "TUTOR-002",
                f'there is no step "{name}".',
                at="--step",
                known=known,
                fix=f'write "{close}"' if close else "use one of the known steps",
            )
    return tuple(step for step in STEPS if not names or step.name in names)


def run_steps(session: TutorialSession, steps: Sequence[TutorialStep]) -> None:
    """Run the steps.

    Raises:
        TutorialError: If a step's check fails.
    """
    queues.require_idle_broker(session)
    previous_step: TutorialStep | None = None
    for number, step in enumerate(steps, start=1):
        session.screen.print_step_heading(number, len(steps), step.title)
        skip_reason = step.needs(session)
        if skip_reason is not None:
            session.screen.print_text(f"Skipped: {skip_reason}")
            continue
        if previous_step is None or STEPS.index(previous_step) + 1 != STEPS.index(step):
            step.alone(session)
        step.play(session)
        exit_if_signalled()
        previous_step = step
