"""Stops a run whose release has a new step where the journal has another one, which may have done the same work.

Each entry records its *place*: the scope that it is in, and the step that its coroutine or thread has had before it. A
new step *displaces* an entry of another release that has the same place, and that the run has not reached. Unlike a
position in the journal, a place does not depend on the order in which coroutines have run.
"""

import sys
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

from celeriac.internals.python import cached_property
from celeriac.steps.digests import short_digest
from celeriac.steps.journals.documents import Entry
from celeriac.steps.journals.stored_errors import is_handled, related_errors
from celeriac.steps.runs.scopes import Mode, Scope
from celeriac.steps.runs.session import Session
from celeriac.steps.runs.stopping import POLL_S, Stopper
from celeriac.steps.task_code import describe_code

#: Coroutines and threads that start together have the same place. A new step waits this long for the others.
_PATIENCE_S = 5.0
_FIX = (
    "guard the change with celeriac.patched(), so that this call takes the old branch. Then deploy that or the "
    "previous release, and replay the task"
)
#: For one run, the step that the current coroutine or thread has last left, after the name of the scope around it.
_PREVIOUS: ContextVar[tuple[object, str, str]] = ContextVar("celeriac-previous-step", default=(None, "", ""))


class Agreement:
    """Compares the new steps of one run with the entries that earlier runs have left.

    Attributes:
        has_had_failure: Whether a step has raised in this run.
    """

    def __init__(self, session: Session, stopper: Stopper) -> None:
        self._session, self._stopper = session, stopper
        self._identity = object()
        self.has_had_failure = False

    @property
    def release(self) -> int:
        """Identifies the code of this run."""
        return describe_code(self._session.run.task).release

    @cached_property
    def _known_steps(self) -> set[str]:
        return {entry.step for entry in self._session.journal.earlier_entries}

    @cached_property
    def _steps_by_place(self) -> dict[int, list[str]]:
        """The steps of other releases, apart from failures that a retry would try again."""
        steps = defaultdict(list)
        for entry in self._session.journal.earlier_entries:
            if entry.place and entry.release != self.release and (entry.finished_at or not entry.is_failure):
                steps[entry.place].append(entry.step)
        return steps

    @contextmanager
    def passing(self, full_name: str) -> Iterator[str]:
        """Yield the step that precedes this one in the caller's scope, and then take its place."""
        around = _name_of_innermost(self._session.scopes())
        identity, scope, previous = _PREVIOUS.get()
        is_in_same_scope = identity is self._identity and scope == around
        try:
            yield f"{around}\t{previous if is_in_same_scope else ''}"
        except BaseException:
            self.has_had_failure = True
            raise
        finally:
            _PREVIOUS.set((self._identity, around, full_name))

    def place_after(self, previous: str) -> int:
        """Return the place of the caller's step, or 0 if the next run need not come this way."""
        handled = sys.exception()
        if handled is not None and not any(map(is_handled, related_errors(handled))):
            return 0
        return short_digest([previous, self._stopper.is_main_caller()])

    async def require(self, mode: Mode, entry: Entry) -> None:
        """Raise `StepError` if the work that is about to begin displaces what an earlier run has stored."""
        journal = self._session.journal
        stored = journal.find(entry.name)
        if stored is not None and stored.finished_at is not None:
            raise self._session.refusal(
                "TASK-560",
                f'the step "{entry.name}" has finished in an earlier run, but as another kind of step, loop or wait',
                fix=f"give the new one another name, and {_FIX}",
            )
        if not self._steps_by_place or entry.name in self._known_steps or journal.head.is_cancelling:
            return
        displaced = self._find_unreached(entry.place)
        if displaced is not None and mode.can_wait_for_others and not self._stopper.is_main_caller():
            displaced = await self._wait_for_others(mode, entry.place)
        if displaced is not None:
            raise self._session.refusal(
                "TASK-560",
                f'the task has changed, and now reaches the new step "{entry.name}" where an earlier run has stored '
                f'"{displaced}". The new step has not run, because it could repeat work',
                fix=f"{_FIX}. To repeat the stored work instead, replay it with --from-step",
            )

    def _find_unreached(self, place: int) -> str | None:
        steps, unreached = self._steps_by_place.get(place, []), self._session.journal.unreached
        while steps and steps[-1] not in unreached:
            steps.pop()
        return steps[-1] if steps else None

    async def _wait_for_others(self, mode: Mode, place: int) -> str | None:
        """Give other coroutines and threads the time to reach their steps at a place, and return one that is left."""
        give_up_at = time.monotonic() + _PATIENCE_S
        while self._find_unreached(place) and self._session.stop is None and time.monotonic() < give_up_at:
            await mode.pause(POLL_S)
        await self._stopper.stop_before_work(mode)
        return self._find_unreached(place)


def _name_of_innermost(scopes: list[Scope]) -> str:
    # Coroutines can number their calls of `retrying` differently in each run.
    scope = next((scope for scope in scopes if not scope.retried), None)
    if scope is None:
        return ""
    return scope.name if scope.kind == "step" else scope.prefix
