"""Records the outcomes of this process's tasks, and releases their dependents.

Nothing is recorded until a task of the plan has been sent with `after=`. From then on, a task that stores no result
is acknowledged only once its outcome is recorded. Other outcomes are recorded in background batches, if they are
awaited.
"""

import math
import time
from collections import deque
from collections.abc import Iterable, Sequence
from functools import partial
from typing import NamedTuple

from celery import signals, states

from celeriac.backends.base import ResultBackend
from celeriac.backends.buffer import BUFFER
from celeriac.errors import CoordinationError
from celeriac.events import emit
from celeriac.flow.context import FlowContext
from celeriac.flow.permits.dispatcher import PermitDispatcher
from celeriac.flow.waits.dependencies import UNSTORED, TaskDependencyTracker
from celeriac.internals.python import cached_property
from celeriac.message import TaskMessage
from celeriac.system.deadlines import call_with_timeout
from celeriac.system.loops import BackgroundLoop

#: How long an outcome waits in memory for the first task of a plan that is sent with `after=`.
_REMEMBER_S = 30.0
_BATCH_DELAY_S = 0.02
_IDLE_DELAY_S = 1.0
_UNSTORED_DELAY_S = 3.0
_MAX_REMEMBERED = 50_000
_EXIT_WAIT_S = 2.0


class _TaskOutcome(NamedTuple):
    task_id: str
    state: str | None
    has_result: bool
    finished_at: float


class TaskOutcomeRecorder:
    """Buffers the outcomes of finished tasks, and writes them to the store if any task is sent with `after=`."""

    def __init__(
        self, context: FlowContext, dependencies: TaskDependencyTracker, dispatcher: PermitDispatcher
    ) -> None:
        self._context = context
        self._overrides = context.overrides
        self._dependencies = dependencies
        self._dispatcher = dispatcher
        self._unreported: deque[_TaskOutcome] = deque(maxlen=_MAX_REMEMBERED)
        #: The tasks whose success `record_unstored_end` has recorded, until `add_finished_task` is told of it too.
        self._recorded: set[str] = set()
        self._is_idle = False
        #: When the newest task without a stored result finished.
        self._unstored_at = -math.inf
        self._loop = BackgroundLoop(
            "outcomes",
            self._record_collected_outcomes,
            _IDLE_DELAY_S,
            on_error=lambda error: emit("flow", "flow.sweep_failed", error=str(error)),
        )

    def add_finished_task(self, task_id: str, state: str | None, *, has_result: bool) -> None:
        """Buffer the outcome of a finished task. This never blocks."""
        if task_id in self._recorded:
            self._recorded.discard(task_id)
        elif self._overrides.outcomes_are_tracked:
            # A dependent may read the result.
            BUFFER.call_after_write(partial(self._add, task_id, state, has_result=has_result))
        else:
            self._add(task_id, state, has_result=has_result)

    def add_success_with_result(self, task_id: str) -> None:
        """Buffer the success of a task that is known to store its result. This never blocks."""
        # Until outcomes are tracked, the result may still be buffered. Only the backend can tell.
        is_known = self._overrides.outcomes_are_tracked or not self._buffers_results
        self.add_finished_task(task_id, states.SUCCESS if is_known else None, has_result=True)

    @cached_property
    def _buffers_results(self) -> bool:
        return isinstance(self._context.app.backend, ResultBackend)

    def _add(self, task_id: str, state: str | None, *, has_result: bool) -> None:
        self._unreported.append(_TaskOutcome(task_id, state, has_result, time.monotonic()))
        if not has_result:
            self._unstored_at = time.monotonic()
        self._start_reporting()

    def _start_reporting(self) -> None:
        if not self._loop.is_running:
            self._loop.start()
            signals.worker_process_shutdown.connect(self._report_before_exit)
            signals.worker_shutdown.connect(self._report_before_exit)
        elif self._is_idle:
            self._is_idle = False
            self._loop.wake()

    def record_unstored_end(self, message: TaskMessage, state: str, successors: Sequence[str] = ()) -> None:
        """Record the end of a task that has stored no result. Its message must be kept until this has returned.

        Args:
            state: Its final state, or IGNORED, which its dependents see as a revocation unless it has stored another.
            successors: The later steps of its workflow, which end with it unless it has succeeded.

        Raises:
            CoordinationError: If the coordination store is unavailable.
        """
        if state != states.IGNORED and self._context.stores_result(message):
            return
        if not self._overrides.plan_uses_task_dependencies():
            return
        task_ids = [message.id, *map(str, message.calls or ())]
        if state == states.SUCCESS:
            self.record_outcomes(task_ids, state)
            self._recorded.update(task_ids)
        elif state != states.IGNORED:
            self.record_outcomes([*task_ids, *successors], state)
        elif (stored := self._dependencies.read_result_state_or_pending(message.id)) in states.READY_STATES:
            self.add_finished_task(message.id, stored, has_result=True)
        else:
            self.record_outcomes([message.id], states.REVOKED)

    def record_outcomes(self, task_ids: Sequence[str], state: str, *, has_result: bool = False) -> None:
        """Record outcomes, and release the dependents. Raises `CoordinationError` during an outage."""
        if self._overrides.plan_uses_task_dependencies():
            self._report([_TaskOutcome(task_id, state, has_result, time.monotonic()) for task_id in task_ids])

    def record_dropped_call(self, task_id: str) -> None:
        """Record that a call will not run although its result says SUCCESS. Raises `CoordinationError` in an outage."""
        self._report([_TaskOutcome(task_id, states.REVOKED + UNSTORED, False, time.monotonic())])

    def record_outcomes_now(self, task_ids: list[str], state: str, *, has_result: bool = False) -> None:
        """Like `record_outcomes`, for a caller that has no message to keep. A failure is repeated in the background."""
        try:
            self.record_outcomes(task_ids, state, has_result=has_result)
        except CoordinationError as error:
            emit("flow", "flow.sweep_failed", error=error.message)
            for task_id in task_ids:
                self.add_finished_task(task_id, state, has_result=has_result)

    def _report(self, outcomes: Iterable[_TaskOutcome]) -> None:
        stored: dict[str, str | None] = {}
        unstored: dict[str, str] = {}
        for outcome in outcomes:
            if outcome.has_result or outcome.state is None:
                stored[outcome.task_id] = outcome.state
            else:
                unstored[outcome.task_id] = outcome.state
        self._dispatcher.publish_released_tasks(self._dispatcher.waker.end_unstored_tasks(unstored))
        self._dispatcher.publish_released_tasks(self._dispatcher.waker.end_awaited_tasks(stored))

    def _report_before_exit(self, **_: object) -> None:
        """Report the outcomes that only this process knows. The sweeper finds a stored result by itself."""

        def report() -> None:
            self._loop.stop(_EXIT_WAIT_S)  # An iteration holds the outcomes that it is reporting.
            unstored = [outcome for outcome in self._unreported.copy() if not outcome.has_result]
            if not unstored:
                return
            self._overrides.refresh()  # The first dependent may have been sent since the last read.
            if self._overrides.outcomes_are_tracked:
                self._report(unstored)

        if self._unstored_at > -math.inf:
            try:
                call_with_timeout(report, _EXIT_WAIT_S)
            except Exception as error:  # The result backend is involved too.
                emit("flow", "flow.sweep_failed", error=str(error))

    def _record_collected_outcomes(self) -> float:
        is_tracking = self._overrides.plan_uses_task_dependencies()
        self._is_idle = True
        if not is_tracking:
            return self._wait_for_first_dependent(time.monotonic())
        if not self._unreported:
            return math.inf
        self._is_idle = False
        due = [self._unreported.popleft() for _ in range(len(self._unreported))]
        try:
            self._report(due)
        except Exception:
            self._unreported.extendleft(reversed(due))
            raise
        return _BATCH_DELAY_S

    def _wait_for_first_dependent(self, now: float) -> float:
        """Keep recent outcomes while no task has been sent with `after=`, and return when to ask again."""
        unreported = self._unreported
        while unreported and now - unreported[0].finished_at > _REMEMBER_S:
            unreported.popleft()
        if unreported and now - unreported[-1].finished_at < _IDLE_DELAY_S:
            self._is_idle = False
            return _IDLE_DELAY_S
        # The sweeper finds a stored result by itself.
        return _UNSTORED_DELAY_S if now - self._unstored_at < _REMEMBER_S else math.inf
