"""Records the outcomes of this process's tasks and releases their dependents, in background batches."""

from __future__ import annotations

import math
import time
from collections import deque
from functools import partial
from typing import Any, NamedTuple

from celery import signals, states

from celeriac.backends.base import ResultBackend
from celeriac.backends.buffer import BUFFER
from celeriac.compat.python import cached_property
from celeriac.events import emit
from celeriac.flow.context import FlowContext
from celeriac.flow.permits.dispatcher import PermitDispatcher
from celeriac.flow.waits.dependencies import TaskDependencyTracker
from celeriac.system.deadlines import call_with_timeout
from celeriac.system.loops import BackgroundLoop

#: A task without a stored result can finish just before its dependent is sent. It is reported again at these ages.
_REPEAT_AT_S = (2.0, 30.0)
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
        self._overrides = context.steering
        self._dependencies = dependencies
        self._dispatcher = dispatcher
        #: The outcomes that are waiting for their first report, and for each repetition.
        self._stages: list[deque[_TaskOutcome]] = [deque(maxlen=_MAX_REMEMBERED) for _ in (0, *_REPEAT_AT_S)]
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
        if self._overrides.outcomes_are_tracked:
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
        self._stages[0].append(_TaskOutcome(task_id, state, has_result, time.monotonic()))
        if not has_result:
            self._unstored_at = time.monotonic()
        if not self._loop.is_running:
            self._loop.start()
            signals.worker_process_shutdown.connect(self._report_before_exit)
            signals.worker_shutdown.connect(self._report_before_exit)
        elif self._is_idle:
            self._is_idle = False
            self._loop.wake()

    def record_outcomes_now(self, task_ids: list[str], state: str) -> None:
        """Record outcomes before their message is acknowledged, so that a crash cannot lose them."""
        if self._overrides.plan_uses_task_dependencies():
            try:
                self._dispatcher.publish_released_tasks(
                    self._dependencies.record_outcomes_and_release_dependents(dict.fromkeys(task_ids, state))
                )
            except Exception as error:  # The background report is the second chance.
                emit("flow", "flow.sweep_failed", error=str(error))

    def _report_before_exit(self, **_: Any) -> None:
        """Report the outcomes that only this process knows. The sweeper finds a stored result by itself."""

        def report() -> None:
            self._loop.stop(_EXIT_WAIT_S)  # An iteration holds the outcomes that it is reporting.
            remembered = [outcome for stage in reversed(self._stages) for outcome in stage.copy()]
            unstored = {outcome.task_id: outcome.state for outcome in remembered if not outcome.has_result}
            self._overrides.refresh()  # The first dependent may have been sent since the last read.
            if self._overrides.outcomes_are_tracked:
                handoffs = self._dependencies.record_outcomes_and_release_dependents(unstored)
                self._dispatcher.publish_released_tasks(handoffs)

        if time.monotonic() - self._unstored_at < _REPEAT_AT_S[-1]:
            try:
                call_with_timeout(report, _EXIT_WAIT_S)
            except Exception as error:  # The result backend is involved too.
                emit("flow", "flow.sweep_failed", error=str(error))

    def _record_collected_outcomes(self) -> float:
        is_tracking = self._overrides.plan_uses_task_dependencies()
        self._is_idle = True
        now = time.monotonic()
        unreported = self._stages[0]
        if not is_tracking:
            return self._wait_for_first_dependent(now)
        was_busy = bool(unreported)
        self._is_idle = not was_busy
        for number, (stage, age_s) in enumerate(zip(self._stages, (0.0, *_REPEAT_AT_S), strict=True)):
            due = []
            while stage and now - stage[0].finished_at >= age_s:
                due.append(stage.popleft())
            try:
                handoffs = self._dependencies.record_outcomes_and_release_dependents(
                    {outcome.task_id: outcome.state for outcome in due}
                )
            except Exception:
                stage.extendleft(reversed(due))
                raise
            self._dispatcher.publish_released_tasks(handoffs)
            if number + 1 < len(self._stages):
                self._stages[number + 1].extend(outcome for outcome in due if not outcome.has_result)
        if was_busy:
            return _BATCH_DELAY_S
        stages = zip(self._stages[1:], _REPEAT_AT_S, strict=True)
        due_at = min((stage[0].finished_at + age_s for stage, age_s in stages if stage), default=math.inf)
        return max(due_at - now, _IDLE_DELAY_S)

    def _wait_for_first_dependent(self, now: float) -> float:
        """Keep recent outcomes while no task has been sent with `after=`, and return when to ask again."""
        unreported = self._stages[0]
        while unreported and now - unreported[0].finished_at > _REPEAT_AT_S[-1]:
            unreported.popleft()
        if unreported and now - unreported[-1].finished_at < _IDLE_DELAY_S:
            self._is_idle = False
            return _IDLE_DELAY_S
        # The sweeper finds a stored result by itself.
        return _UNSTORED_DELAY_S if now - self._unstored_at < _REPEAT_AT_S[-1] else math.inf
