"""Checks that a resumable task ends the same way whether or not it is interrupted."""

import reprlib
import warnings
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from copy import deepcopy
from dataclasses import dataclass, field
from typing import Any
from uuid import uuid4

from celery import signals, states
from celery.canvas import Signature
from msgspec.structs import replace

from celeriac.errors import EventTimeout, TestingError
from celeriac.flow import get_flow_control
from celeriac.flow.waits.waiting import tell
from celeriac.message.dependencies import split_event
from celeriac.steps import CHECKPOINT_LISTENERS, Checkpoint
from celeriac.steps.journals.documents import JournalStore
from celeriac.steps.runs.repetition import REPETITION_LISTENERS, Repetition

#: How many single interruptions are tried in the search for the one that changes the outcome.
_MAX_SEARCHED = 30
_ADVICE = (
    "Code outside steps runs again after an interruption, and finished steps and items do not. Keep what the task "
    "has computed in a step's result or in a database, not in a local variable, and make a loop's reader return "
    "only the items after its cursor."
)

_short = reprlib.Repr()
_short.maxstring = _short.maxother = 200
_short.maxlist = _short.maxtuple = _short.maxdict = _short.maxset = 20


@dataclass
class _Call:
    """What one call of the task did, over all its runs."""

    checkpoints: list[Checkpoint] = field(default_factory=list)
    repetitions: list[Repetition] = field(default_factory=list)
    has_ended: bool = False
    has_journal: bool = False
    error: BaseException | None = None
    result: Any = None
    state: Any = None


class ResumptionCheck:
    """Runs a call several times in inline mode, with and without interruptions.

    Args:
        call: The call.
        drain: Runs the queued tasks.
        reset: Undoes the task's side effects.
        state: Returns its side effects.
        events: For each event, the values for the task's calls of `receive`.
    """

    def __init__(
        self,
        call: Signature,
        drain: Callable[[], None],
        reset: Callable[[], object] | None,
        state: Callable[[], object] | None,
        events: Mapping[str, Sequence[object]],
    ) -> None:
        if type(call) is not Signature:
            raise TestingError(
                "TEST-011",
                f"the check needs one call of a task, and got {type(call).__name__}.",
                fix="pass a signature, such as import_orders.s(shop)",
            )
        if not all(isinstance(values, list | tuple) for values in events.values()):
            raise TestingError(
                "TEST-012",
                "each event needs a list, with one value for each time that the task receives it.",
                fix='write it like events={"approval": [{"approved": True}]}',
            )
        self._call, self._drain, self._reset, self._state = call, drain, reset, state
        self._events = events

    def run(self) -> Any:
        """Return the task's result.

        Raises:
            AssertionError: If interruptions change the outcome, or the task fails or has no checkpoints.
        """
        __tracebackhide__ = True
        name, expected = self._call.task, self._send(())
        if expected.error is not None:
            raise AssertionError(f"{name} fails even without an interruption: {expected.error!r}") from (
                expected.error
            )
        if not expected.has_ended:
            raise AssertionError(
                f"{name} did not finish. It was merged, revoked, or is waiting for something."
            )
        if not (expected.checkpoints or expected.has_journal):
            raise AssertionError(f"{name} reached no checkpoint. Use celeriac.step, for_each or sleep in it.")
        # A task that makes no progress would otherwise be interrupted for ever.
        interrupted = self._send(range(len(expected.checkpoints)))
        if _describe_difference(expected, interrupted) is None:
            self._warn_of_unchecked_repetitions(expected)
            return interrupted.result
        if (difference := _describe_difference(expected, self._send(()))) is not None:
            raise AssertionError(
                f"{name} does not end the same way twice, even without an interruption.\n{difference}\n"
                "Pass `reset` to undo its side effects, and keep times and random values out of its result."
            )
        where, interrupted = self._find_cause(expected) or ("at every checkpoint", interrupted)
        raise AssertionError(
            f"{name} ends differently if it is interrupted {where}.\n"
            f"{_describe_difference(expected, interrupted)}\n{_describe_repetitions(expected.repetitions)}{_ADVICE}"
        ) from interrupted.error

    def _warn_of_unchecked_repetitions(self, call: _Call) -> None:
        """Name the bodies whose repetition the comparison cannot have noticed.

        An interruption after a wait runs the body once more, which `state` shows. A wait that raises has none.
        """
        checked: set[str] = set()
        if self._state is not None:
            checked = {checkpoint.step for checkpoint in call.checkpoints}
        unchecked = [repetition for repetition in call.repetitions if repetition.wait not in checked]
        if not unchecked:
            return
        advice = "The check notices a repeated side effect only in `state`, and if the wait succeeds."
        with warnings.catch_warnings():
            warnings.simplefilter("always")  # The body may be correct, so `-W error` must not fail its test.
            warnings.warn(f"{self._call.task}: {_describe_repetitions(unchecked)}{advice}", stacklevel=4)

    def _find_cause(self, expected: _Call) -> tuple[str, _Call] | None:
        """Return the first single interruption that changes the outcome. Only a loop's first items are tried."""
        seen: Counter[str] = Counter()
        positions = []
        for position, checkpoint in enumerate(expected.checkpoints):
            seen[checkpoint.step] += 1
            if seen[checkpoint.step] <= 3:
                positions.append(position)
        for position in positions[:_MAX_SEARCHED]:
            call = self._send((position,))
            if _describe_difference(expected, call) is not None:
                _, _, step, done = expected.checkpoints[position]
                return f'after item {done} of "{step}"' if done else f'after the step "{step}"', call
        return None

    def _send(self, interrupt_at: Collection[int]) -> _Call:
        """Run the call to its end, and interrupt it at the checkpoints with these positions."""
        own_id, call = str(uuid4()), _Call()

        def on_checkpoint(checkpoint: Checkpoint) -> bool:
            if checkpoint.task_id != own_id:
                return False
            call.checkpoints.append(checkpoint)
            return len(call.checkpoints) - 1 in interrupt_at

        def on_repetition(repetition: Repetition) -> None:
            if repetition.task_id == own_id:
                call.repetitions.append(repetition)

        # The result backend would not have the outcome of a task that ignores its result.
        def on_end(task_id: str, retval: Any, state: str | None, **_: object) -> None:
            if task_id == own_id and state == states.SUCCESS:
                call.has_ended, call.result = True, retval
            elif task_id == own_id and state == states.FAILURE:
                call.has_ended, call.error = True, retval

        if self._reset is not None:
            self._reset()
        CHECKPOINT_LISTENERS.append(on_checkpoint)
        REPETITION_LISTENERS.append(on_repetition)
        signals.task_postrun.connect(on_end, weak=False)
        try:
            self._call.clone().apply_async(task_id=own_id)
            self._drain()
            values = {event: list(values) for event, values in self._events.items()}
            while not call.has_ended and self._answer_receive(own_id, values):
                self._drain()
        finally:
            signals.task_postrun.disconnect(on_end)
            CHECKPOINT_LISTENERS.remove(on_checkpoint)
            REPETITION_LISTENERS.remove(on_repetition)
        # A step or a call that has only failed is no checkpoint.
        slots = JournalStore(get_flow_control(self._call.app).context).slots(own_id)
        call.has_journal = any(slot.head and (slot.head.recent or slot.head.unfinished) for slot in slots)
        call.state = None if self._state is None else deepcopy(self._state())
        return call

    def _answer_receive(self, task_id: str, values: dict[str, list[object]]) -> bool:
        """Give the task or a child the next value of an event that it waits for. Return False if there is none."""
        app = self._call.app
        flow = get_flow_control(app)
        store = JournalStore(flow.context)
        for slot in store.slots(task_id):
            if slot.head is None:
                continue
            entries = slot.head.unfinished
            open_entries = [entry for entry in entries if not entry.finished_at]
            for entry in open_entries:
                children = entry.call.children.ids() if entry.call else ()
                if any(self._answer_receive(child, values) for child in children):
                    return True
            waiting = next((entry for entry in open_entries if entry.event), None)
            if waiting is None or not flow.is_task_blocked(task_id):
                continue
            awaited = list(map(split_event, (waiting.event or "", *waiting.other_events)))
            event, key = next((pair for pair in awaited if values.get(pair[0])), awaited[0])
            if not values.get(event):
                raise AssertionError(
                    f'{self._call.task} is waiting for the event "{event}", and the check has no value left for it. '
                    f'Pass events={{"{event}": [value]}}, or celeriac.EventTimeout as the value.'
                )
            value = values[event].pop(0)
            if value is EventTimeout:
                if waiting.wake_at is None:
                    raise AssertionError(
                        f'{self._call.task} waits for the event "{event}" without a timeout.'
                    )
                timed_out = replace(waiting, wake_at=waiting.started_at)
                due = [timed_out if entry is waiting else entry for entry in entries]
                store.write(slot, replace(slot.head, unfinished=tuple(due)))
            elif tell(event, key=key, value=value, app=app):
                return True
            return flow.end_wait(task_id)
        return False


def _describe_repetitions(repetitions: Sequence[Repetition]) -> str:
    bodies = dict.fromkeys(repetition.body for repetition in repetitions)
    return "".join(
        f"{body}() runs again from its first line after its wait, so a side effect before the wait must be a step.\n"
        for body in bodies
    )


def _describe_difference(expected: _Call, actual: _Call) -> str | None:
    if actual.error is not None:
        return f"  It raised {actual.error!r}."
    if not actual.has_ended:
        return "  It did not finish."
    for what, wanted, found in (
        ("result", expected.result, actual.result),
        ("state", expected.state, actual.state),
    ):
        if wanted != found:
            return f"  expected {what}: {_short.repr(wanted)}\n  actual {what}:   {_short.repr(found)}"
    wanted_items, found_items = (
        {checkpoint.step: checkpoint.done for checkpoint in call.checkpoints} for call in (expected, actual)
    )
    for step in {**wanted_items, **found_items}:
        if step not in found_items or step not in wanted_items:
            return f'  The step "{step}" {"did not run" if step in wanted_items else "ran only this time"}.'
        if wanted_items[step] != found_items[step]:
            return f'  The loop "{step}" finished {found_items[step]} items instead of {wanted_items[step]}.'
    return None
