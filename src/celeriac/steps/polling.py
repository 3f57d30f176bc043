"""`poll`, which calls a function until it has a result, and suspends the task in between."""

import math
import time
from collections.abc import Awaitable, Callable
from datetime import datetime, timedelta
from functools import partial
from typing import Any, Literal, overload

from msgspec.structs import replace

from celeriac.errors import PollTimeout
from celeriac.steps.arguments import (
    EndOfWait,
    current_steps,
    current_task_name,
    end_of_wait,
    is_eager,
    misuse,
    require_completed,
    require_function,
    seconds_of,
)
from celeriac.steps.journals.documents import Entry
from celeriac.steps.runs.current import ASYNC
from celeriac.steps.runs.run import ResumableRun
from celeriac.steps.runs.scopes import BLOCKING, Mode, drive
from celeriac.steps.runs.suspending import Wait
from celeriac.steps.runs.timeouts import TimeoutRecord
from celeriac.steps.waits import choose_place_of_wait, sleep_until
from celeriac.system.clock import SYSTEM


def poll[R](
    name: str,
    function: Callable[..., R | Literal[False] | None],
    /,
    *args: object,
    every: str | timedelta | float,
    timeout: str | timedelta | float | datetime | None = None,
) -> R:
    """Call a function until it returns something other than None or False, and store that like a step's result.

    The first call is made at once. Between two calls, the task occupies no slot. However many there are, they count as
    one step. If the function raises, so does `poll`, and a retry of the task goes on polling. Outside a worker this
    blocks, except in an eager call, which skips the waits.

    Args:
        name: Identifies the step within the task, or within the current item of a loop.
        function: Looks at the state of something. It cannot have steps of its own.
        *args: Its arguments.
        every: The time from the end of one call to the next, such as "30s".
        timeout: How long to poll, such as "1h", or a `datetime` with a time zone until which to poll. The last call is
            made at that time. By default there is no limit.

    Raises:
        PollTimeout: If the timeout has passed. It is a `TimeoutError`.
        StepError: If the name is repeated, the result cannot be stored, or a database transaction is open.
    """
    result: R = drive(_poll(BLOCKING, name, function, args, every, timeout))
    return result


@overload
async def apoll[R](
    name: str,
    function: Callable[..., Awaitable[R | Literal[False] | None]],
    /,
    *args: object,
    every: str | timedelta | float,
    timeout: str | timedelta | float | datetime | None = None,
) -> R: ...
@overload
async def apoll[R](
    name: str,
    function: Callable[..., R | Literal[False] | None],
    /,
    *args: object,
    every: str | timedelta | float,
    timeout: str | timedelta | float | datetime | None = None,
) -> R: ...
async def apoll(
    name: str,
    function: Callable[..., Any],
    /,
    *args: object,
    every: str | timedelta | float,
    timeout: str | timedelta | float | datetime | None = None,
) -> Any:
    """The `async` form of `poll`. It awaits a coroutine function, and calls any other function in a thread."""
    return await _poll(ASYNC, name, function, args, every, timeout)


async def _poll(
    mode: Mode,
    name: str,
    function: Callable[..., object],
    args: tuple[object, ...],
    every: str | timedelta | float,
    timeout: str | timedelta | float | datetime | None,
) -> Any:
    steps = current_steps(name)
    require_function(name, function, mode)
    every_s = seconds_of(name, every)
    if not every_s:
        raise misuse(name, "`every` is not a positive duration", 'write it like every="30s"')
    end = EndOfWait(math.inf) if timeout is None else end_of_wait(name, timeout)
    poller = _Poller(mode, name, partial(function, *args), every_s, end)
    if steps is None:
        return await poller.poll_in_place()
    # A test must get its turn between two calls, or it could never change what the function looks at.
    is_in_place = choose_place_of_wait(steps, name, every_s) and SYSTEM.skip is None
    entry = await steps.perform(mode, name, "sleep", partial(poller.poll_as_step, steps, is_in_place))
    return entry.value and steps.codec.decode(entry.value, entry.name)


class _Poller:
    """One `poll`. Until it has finished, its entry has the time of the next call, and the deadline as its value."""

    def __init__(
        self, mode: Mode, name: str, function: Callable[[], object], every_s: float, end: EndOfWait
    ) -> None:
        self._mode, self._name, self._function = mode, name, function
        self._every_s, self._end = every_s, end

    async def _look(self) -> object:
        """Call the function, and return None if it has no result yet."""
        result = await self._mode.call(self._function)
        require_completed(self._name, result)
        return None if result is False else result

    async def poll_in_place(self) -> object:
        deadline, skipped_s = self._end.after(time.time()), 0.0
        while (result := await self._look()) is None:
            wait_s = min(self._every_s, deadline - time.time() - skipped_s)
            if wait_s <= 0:
                raise self._timeout_error()
            if is_eager():
                skipped_s += wait_s
            else:
                await self._mode.pause(wait_s)
        return result

    async def poll_as_step(self, steps: ResumableRun, is_in_place: bool, entry: Entry) -> Entry:
        mode, scope, record = self._mode, steps.scopes()[0], TimeoutRecord(steps, entry)
        if entry.value is None:
            first_deadline = record.deadline() or self._end.after(entry.started_at)
            entry = replace(entry, value=steps.codec.encode(repr(first_deadline), entry.name))
        assert entry.value is not None
        deadline = float(steps.codec.decode(entry.value, entry.name))  # Not every serializer has infinity.
        wait = Wait(entry.name, entry.wake_at or steps.now())
        while True:
            if not is_in_place:
                await sleep_until(steps, mode, wait)
            elif wait.is_new:
                await mode.pause(max(wait.until - steps.now(), 0))
                await steps.write(mode)  # That reveals a cancellation.
            await steps.stopper.unwind_if_cancelled(mode)
            is_last = steps.now() >= deadline
            result = await self._look()
            if scope.names:
                problem = "its function has a step, whose first result every later call would get"
                raise misuse(self._name, problem, "move that step before or after the poll")
            now = steps.now()
            if result is not None:
                value = steps.codec.encode(result, entry.name)
                steps.codec.decode(value, entry.name)  # A value that cannot be read back must not be stored.
                steps.session.note_progress()
                return replace(entry, value=value, duration_s=max(now - entry.started_at, 0), finished_at=now)
            if is_last:
                steps.journal.forget([entry.name])
                record.note(deadline)
                raise self._timeout_error()
            await steps.require_complete(mode, scope)
            wait = Wait(entry.name, min(now + self._every_s, deadline), is_new=True)
            entry = replace(entry, wake_at=wait.until, done=entry.done + 1)
            steps.journal.note(entry := steps.output.commit(entry, scope, steps.journal, lambda _: False))
            steps.session.note_progress()

    def _timeout_error(self) -> PollTimeout:
        return PollTimeout(
            "TASK-562",
            f'the poll "{self._name}" had no result before the timeout',
            at=current_task_name(),
            fix="catch celeriac.PollTimeout, or replay the task to let it poll again",
        )
