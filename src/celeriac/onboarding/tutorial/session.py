"""The state of one tutorial run, and the actions and checks that its steps use."""

import time
from collections.abc import Callable, Mapping
from contextlib import closing
from pathlib import Path
from types import TracebackType
from typing import Any, Self

from celery import Celery
from celery.canvas import chain
from celery.result import AsyncResult

from celeriac.control.deadletters.service import OPEN, DeadLetterService, letter_filter
from celeriac.errors import CeleriacError, TutorialError
from celeriac.internals.python import cached_property
from celeriac.onboarding.tutorial.counts import QueueAndTaskInspector, QueueMessageCounts
from celeriac.onboarding.tutorial.processes import TutorialProcessGroup, exit_if_signalled
from celeriac.onboarding.tutorial.roles import TaskCall, TutorialTasks
from celeriac.onboarding.tutorial.screen import ContinuePrompt, NonInteractivePrompt, TutorialScreen
from celeriac.plan import Plan, list_plan_processes
from celeriac.plan.default_files import note_broker_of_workers
from celeriac.runtime import System, runtime_of
lazy from celeriac.records import Letter

#: How long a step waits for an expected outcome.
STEP_TIMEOUT_S = 60.0
_POLL_INTERVAL_S = 0.1


class TutorialSession:
    """One run of the tutorial. On exit, the context manager stops every process that it started."""

    def __init__(
        self,
        app: Celery,
        roles: TutorialTasks,
        screen: TutorialScreen,
        *,
        environ: Mapping[str, str],
        logs: Path,
    ) -> None:
        """Create a session whose processes use `environ` and write their output to the directory `logs`.

        Raises:
            TutorialError: If no pool consumes the queue of one of the tutorial's tasks.
        """
        self.app = app
        self.plan: Plan = runtime_of(app).plan
        self.roles = roles
        self.screen = screen
        self.prompt: ContinuePrompt = NonInteractivePrompt()
        self.processes = TutorialProcessGroup(self.plan.folder, environ, logs)
        self.counts = QueueAndTaskInspector(self.plan, app)
        self.sent: list[str] = []
        self.light_queue, self.light_pool = self._queue_and_pool_for_task(roles.light.task)
        self.heavy_queue, self.heavy_pool = self._queue_and_pool_for_task(roles.heavy.task)
        self.queues = tuple(dict.fromkeys((self.light_queue, self.heavy_queue)))

    def __enter__(self) -> Self:
        # The first step sends a task before it starts a worker.
        note_broker_of_workers(self.plan)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        try:
            self.processes.stop_all()
        finally:
            self.counts.close()

    def ensure_worker(self, pool: str, replica: int = 1) -> str:
        """Start a worker if it is not running. Return its name, such as "heavy-1"."""
        argv = next(process.argv for process in list_plan_processes(self.plan) if process.pool == pool)
        at = argv.index("--replica") + 1
        return self._start_process_unless_running(
            f"{pool}-{replica}", (*argv[:at], str(replica), *argv[at + 1 :])
        )

    def ensure_recorder(self) -> str:
        """Start the recorder if it is not running."""
        return self._start_recorder_or_beat("recorder", ("celeriac", "recorder"))

    def ensure_beat(self) -> str:
        """Start beat if it is not running."""
        return self._start_recorder_or_beat("beat", ("celeriac", "beat"))

    def send_task(self, call: TaskCall) -> str:
        """Send one task; return its id."""
        return self._remember_sent_task_id(call.signature(self.app).apply_async(**self._task_expiry_options))

    def send_heavy_then_light_chain(self) -> tuple[str, str]:
        """Send a chain of the heavy and the light task, and return their ids."""
        parts = [
            self.roles.heavy.signature(self.app).set(**self._task_expiry_options),
            self.app.signature(self.roles.light.task).set(**self._task_expiry_options),
        ]
        last: Any = chain(*parts, app=self.app).apply_async()
        return self._remember_sent_task_id(last.parent), self._remember_sent_task_id(last)

    def count_messages_in_queues(self) -> list[QueueMessageCounts]:
        """Count the messages in the tutorial's queues."""
        return self.counts.count_queues(self.queues)

    def count_messages_in_queue(self, queue: str) -> QueueMessageCounts:
        """Count the messages of one queue."""
        return self.counts.count_queues((queue,))[0]

    @cached_property
    def letters(self) -> DeadLetterService:
        """The dead letters of the project."""
        return DeadLetterService(System(self.plan, lambda: self.app))

    def unresolved_dead_letters_of_sent_tasks(self) -> list[Letter]:
        """Return the unresolved dead letters of the tasks that this session sent."""
        unresolved = self.letters.page(letter_filter(states=OPEN), limit=1000)
        return [letter for letter in unresolved if letter.task_id in self.sent]

    def wait_until[Value](
        self, what: str, condition: Callable[[], Value | None], *, look: Callable[[], object] = lambda: None
    ) -> Value:
        """Poll `condition` until it returns a true value, and return that value. `look` is called before each poll.

        Raises:
            TutorialError: If `STEP_TIMEOUT_S` passes first.
        """
        deadline = time.monotonic() + STEP_TIMEOUT_S
        while True:
            exit_if_signalled()
            look()
            found = condition()
            if found:
                return found
            if time.monotonic() > deadline:
                raise self._tutorial_error(
                    "TUTOR-011",
                    f"timed out after {STEP_TIMEOUT_S:.0f} s waiting for {what}; {self._describe_queue_counts()}",
                    self._recent_subprocess_output(),
                )
            time.sleep(_POLL_INTERVAL_S)

    def have_all_succeeded(self, *task_ids: str) -> bool:
        """Return whether all of these tasks have succeeded.

        Raises:
            TutorialError: If one of them has failed permanently.
        """
        for task_id in task_ids:
            if not self.counts.has_succeeded(task_id):
                failure = self.counts.error_of_failed_task(task_id)
                if failure is None:
                    return False
                raise self._tutorial_error(
                    "TUTOR-013", f"task {task_id} failed: {failure}", self._recent_subprocess_output()
                )
        return True

    def print_check_and_raise_if_failed(self, statement: str, *, held: bool, found: str = "") -> None:
        """Print `statement` as a passed check if `held` is true, and otherwise as a failed one.

        Raises:
            TutorialError: If the check failed. The message includes `found`.
        """
        if held:
            self.screen.print_passed_check(statement)
            return
        self.screen.print_failed_check(statement)
        raise self._tutorial_error(
            "TUTOR-010",
            f"a check failed: {statement}; {found or self._describe_queue_counts()}",
            self._recent_subprocess_output(),
        )

    def discard_dead_letters_of_sent_tasks(self) -> None:
        """Discard the dead letters that the tutorial left in the user's own project."""
        if self.sent and self.roles.expires_s is not None:
            with closing(self.letters):
                self.letters.discard(
                    [
                        letter.id
                        for letter in self.unresolved_dead_letters_of_sent_tasks()
                        if letter.state == "waiting"
                    ]
                )

    def _describe_queue_counts(self) -> str:
        try:
            text = [
                f"{count.name} has {count.ready} waiting"
                + ("" if count.unacked is None else f" and {count.unacked} with workers")
                for count in self.count_messages_in_queues()
            ]
        except (CeleriacError, OSError) as error:
            return f"the broker is not responding: {error}"
        return ", ".join(text)

    def _recent_subprocess_output(self) -> str:
        output = self.processes.output_tail()
        return "\n".join(f"last output of {name}:\n{text}" for name, text in output.items() if text)

    def _tutorial_error(self, code: str, message: str, output: str) -> TutorialError:
        return TutorialError(
            code,
            f"{message}.\n{output}" if output else f"{message}.",
            at=str(self.plan.source) if self.plan.source else None,
            fix="check the output above; the tutorial's processes have been stopped",
        )

    def _queue_and_pool_for_task(self, task: str) -> tuple[str, str]:
        route = self.app.amqp.router.route({}, task)
        queue = str(getattr(route.get("queue"), "name", route.get("queue")))
        pools = [name for name, pool in self.plan.pools.items() if queue in pool.queues and pool.replicas]
        if not pools:
            raise TutorialError(
                "TUTOR-022",
                f'task {task} goes to queue "{queue}", which no pool consumes.',
                at=str(self.plan.source) if self.plan.source else None,
                known=[f"{name}: {', '.join(pool.queues)}" for name, pool in self.plan.pools.items()],
                fix="add the queue to a pool, or route the task to another queue",
            )
        # Prefer a dedicated pool to a general-purpose one.
        return queue, min(pools, key=lambda name: len(self.plan.pools[name].queues))

    def _start_recorder_or_beat(self, kind: str, argv: tuple[str, ...]) -> str:
        declared = next((process for process in list_plan_processes(self.plan) if process.kind == kind), None)
        plan_option = ("--plan", str(self.plan.source)) if self.plan.source else ()
        return self._start_process_unless_running(kind, declared.argv if declared else (*argv, *plan_option))

    def _start_process_unless_running(self, name: str, argv: tuple[str, ...]) -> str:
        if name not in self.processes:
            self.processes.start(name, argv)
        return name

    @property
    def _task_expiry_options(self) -> dict[str, object]:
        return {} if self.roles.expires_s is None else {"expires": self.roles.expires_s}

    def _remember_sent_task_id(self, result: AsyncResult) -> str:
        self.sent.append(str(result.id))
        return self.sent[-1]
