"""`step`, `each` and `sleep`, and their `async` forms, which use the store from a thread."""

from __future__ import annotations

import asyncio
import inspect
import time
from collections.abc import AsyncIterable, AsyncIterator, Awaitable, Callable, Iterable, Iterator
from contextlib import contextmanager
from copy import copy
from datetime import timedelta
from functools import partial
from itertools import islice
from typing import Any, ParamSpec, TypeVar, overload
from uuid import uuid4

from msgspec.structs import replace

from celeriac.errors import StepError
from celeriac.publish.fallback import CURRENT_OUTBOX_BLOCK
from celeriac.steps.journal import Entry, Kind
from celeriac.steps.looping import GuardedItems
from celeriac.steps.run import CURRENT_RUN, ResumableRun, steps_of
from celeriac.units import parse_duration

P = ParamSpec("P")
R = TypeVar("R")
T = TypeVar("T")

_MAX_NAME_CHARS = 200
_CURSOR_EVERY_S = 1.0
_LONGEST_SLEEP = timedelta(days=36525)

#: Each returns whether the caller is inside a database transaction. Frameworks add their own.
TRANSACTION_CHECKS: list[Callable[[], bool]] = [lambda: CURRENT_OUTBOX_BLOCK.get() is not None]


def step(name: str, function: Callable[P, R], /, *args: P.args, **kwargs: P.kwargs) -> R:
    """Call a function and store its result. Later runs of the task get that result instead of calling it.

    The result passes through the task's serializer, even in the first run. Outside a worker, this only calls the
    function.

    Args:
        name: Identifies the step within the task.
        function: The work. It runs again if the task stops before the result is stored.
        *args: Its positional arguments.
        **kwargs: Its keyword arguments.

    Raises:
        StepError: If the name is repeated, the result cannot be stored, or a database transaction is open.
    """
    _require_function(name, function, is_async=False)
    steps = _current_steps(name)
    if steps is None:
        return function(*args, **kwargs)
    steps.open()
    entry = _begin(steps, name, "step")
    if entry.finished_at is None:
        with _allowing_another_attempt(steps, name):
            result = function(*args, **kwargs)
        return _finish_step(steps, entry, result)  # type: ignore[no-any-return]
    return steps.decode(entry)  # type: ignore[no-any-return]


@overload
async def astep(
    name: str, function: Callable[P, Awaitable[R]], /, *args: P.args, **kwargs: P.kwargs
) -> R: ...
@overload
async def astep(name: str, function: Callable[P, R], /, *args: P.args, **kwargs: P.kwargs) -> R: ...
async def astep(name: str, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """The `async` form of `step`. It awaits a coroutine function, and calls any other function in a thread."""
    _require_function(name, function, is_async=True)

    async def call() -> Any:
        if inspect.iscoroutinefunction(function):
            return await function(*args, **kwargs)
        result = await asyncio.to_thread(function, *args, **kwargs)
        return await result if inspect.isawaitable(result) else result

    steps = await _open_in_thread(name)
    if steps is None:
        return await call()
    entry = _begin(steps, name, "step")
    if entry.finished_at is None:
        with _allowing_another_attempt(steps, name):
            result = await call()
        return await asyncio.to_thread(_finish_step, steps, entry, result)
    return steps.decode(entry)


@contextmanager
def _allowing_another_attempt(steps: ResumableRun, name: str) -> Iterator[None]:
    try:
        yield
    except Exception:
        steps.abandon(name)
        raise


def _finish_step(steps: ResumableRun, entry: Entry, result: object) -> Any:
    now = steps.now()
    value = steps.encode(result, entry.name)
    entry = replace(entry, value=value, duration_s=max(now - entry.started_at, 0), finished_at=now)
    received = steps.decode(entry)  # A value that cannot be read back must not be stored.
    steps.store(entry)
    steps.reach_checkpoint(entry.name)
    return received


def step_key(name: str) -> str:
    """Return an idempotency key for an external service, as a UUID. It is the same in every run of this task.

    It changes when an operator replays the task from an earlier step. Outside a worker, it is random.

    Args:
        name: What the key is for, usually the name of a step.
    """
    steps = _current_steps(name)
    if steps is None:
        return str(uuid4())
    steps.open()
    return steps.key(name)


@overload
def each(name: str, items: Iterable[T], /, *, total: int | None = None) -> Iterator[T]: ...
@overload
def each(
    name: str,
    items: Callable[[Any], Iterable[T]],
    /,
    *,
    cursor: Callable[[T], object],
    total: int | None = None,
) -> Iterator[T]: ...
def each(
    name: str, items: Any, /, *, cursor: Callable[[Any], object] | None = None, total: int | None = None
) -> Iterator[Any]:
    """Iterate over items. A later run of the task continues after the last item that the loop has finished.

    Use it directly in a `for` statement whose body finishes each item. The position is stored once a second and when
    the task stops or fails, so a killed task repeats up to a second of items.

    Args:
        name: Identifies the loop within the task.
        items: A function that takes the last finished item's cursor, or None at first, and returns the items after
            it. Without `cursor`, an iterable that has the same items in the same order in every run.
        cursor: Returns an item's cursor, such as its primary key. No two items may have the same one.
        total: The number of items, for the progress display. It defaults to the length of a list.

    Raises:
        StepError: If the name is repeated, a cursor is repeated or cannot be stored, a database transaction is open,
            or a function such as `list` or `batched` collects the items.
    """
    _require_items(name, items, cursor, total, Iterable)
    iterator = _iterate(name, items, cursor, total)
    return (
        iterator if _current_steps(name) is None else GuardedItems(iterator, partial(_read_ahead_error, name))
    )


def _read_ahead_error(name: str, reason: str) -> StepError:
    return _argument_error(
        name,
        f"{reason}, so a later run could skip items that were read but not handled",
        'use it directly in a for statement, and wrap the items instead: each("name", batched(items, 100))',
    )


def _iterate(
    name: str, items: Any, cursor: Callable[[Any], object] | None, total: int | None
) -> Iterator[Any]:
    steps = _current_steps(name)
    if steps is None:
        yield from _items_after(name, items, None) if cursor else items
        return
    steps.open()
    entry = _begin(steps, name, "each")
    if entry.finished_at is not None:
        return
    loop = _Loop(steps, entry, items, cursor, total)
    with _allowing_another_attempt(steps, name):
        rest = _items_after(name, items, steps.decode(entry)) if cursor else islice(items, entry.done, None)
        for item in rest:
            loop.read_cursor(item)
            loop.advance()
            loop.start_item()
            yield item
            loop.end_item()
            if cursor is None:
                loop.advance()
        loop.advance()
    loop.finish()


def _items_after(name: str, read: Callable[[Any], Any], position: object) -> Any:
    items = read(position)
    if items is None:
        raise _argument_error(name, "the function that reads its items returned None", "return or yield them")
    return items


@overload
def aeach(
    name: str, items: Iterable[T] | AsyncIterable[T], /, *, total: int | None = None
) -> AsyncIterator[T]: ...
@overload
def aeach(
    name: str,
    items: Callable[[Any], Iterable[T] | AsyncIterable[T] | Awaitable[Iterable[T]]],
    /,
    *,
    cursor: Callable[[T], object],
    total: int | None = None,
) -> AsyncIterator[T]: ...
def aeach(
    name: str, items: Any, /, *, cursor: Callable[[Any], object] | None = None, total: int | None = None
) -> AsyncIterator[Any]:
    """The `async for` form of `each`. The items may also come from an async iterable or a coroutine function."""
    _require_items(name, items, cursor, total, Iterable | AsyncIterable)
    return _aiterate(name, items, cursor, total)


async def _aiterate(
    name: str, items: Any, cursor: Callable[[Any], object] | None, total: int | None
) -> AsyncIterator[Any]:
    steps = await _open_in_thread(name)
    if steps is None:
        async for item in _read(_items_after(name, items, None) if cursor else items, 0):
            yield item
        return
    entry = _begin(steps, name, "each")
    if entry.finished_at is not None:
        return
    loop = _Loop(steps, entry, items, cursor, total)
    with _allowing_another_attempt(steps, name):
        rest = _items_after(name, items, steps.decode(entry)) if cursor else items
        async for item in _read(rest, 0 if cursor else entry.done):
            loop.read_cursor(item)
            await loop.aadvance()
            loop.start_item()
            yield item
            loop.end_item()
            if cursor is None:
                await loop.aadvance()
        await loop.aadvance()
    await asyncio.to_thread(loop.finish)


async def _read(items: Any, skip: int) -> AsyncIterator[Any]:
    if inspect.isawaitable(items):
        items = await items
    if not isinstance(items, AsyncIterable):
        for item in islice(items, skip, None):
            yield item
        return
    async for item in items:
        if skip:
            skip -= 1
        else:
            yield item


class _Loop:
    """The position of a running `each`.

    With cursors, it advances past an item only once the next item has been read. If that has the same cursor, a later
    run that started after this cursor would skip it.
    """

    def __init__(
        self,
        steps: ResumableRun,
        entry: Entry,
        items: Any,
        cursor: Callable[[Any], object] | None,
        total: int | None,
    ) -> None:
        self._steps, self._cursor = steps, cursor
        # `len` would make a lazy collection, such as a Django queryset, load all of its items.
        if total is None and isinstance(items, list | tuple | range):
            total = len(items)
        self._entry = replace(entry, total=total)
        #: The latest item's cursor, and its stored and shown forms.
        self._position: object = None
        self._value, self._shown = entry.value, entry.shown
        #: The entry after the item whose body has ended, until the loop advances to it.
        self._handled: Entry | None = None
        self._stored_at = time.monotonic()
        self._counted_from = self._stored_at - entry.duration_s

    def read_cursor(self, item: object) -> None:
        """Compute an item's cursor now, because the loop's body may change the item."""
        if self._cursor is None:
            return
        name, position = self._entry.name, self._cursor(item)
        if position is None:
            raise _argument_error(
                name, "an item's cursor is None, which stands for the start", "use the item's key"
            )
        if position == self._position:
            fix = "use a unique cursor, such as (updated_at, id), and read only the items after it"
            raise _argument_error(name, "two items have the same cursor", fix)
        self._position = copy(position)
        self._value, self._shown = self._steps.encode(position, name), self._steps.describe(position)

    def start_item(self) -> None:
        self._steps.current_items[self._entry.name] = self._entry.done

    def end_item(self) -> None:
        entry, duration_s = self._entry, time.monotonic() - self._counted_from
        _refuse_open_transaction(self._steps, entry.name)
        self._steps.current_items.pop(entry.name, None)
        self._handled = replace(
            entry, value=self._value, shown=self._shown, done=entry.done + 1, duration_s=duration_s
        )

    def advance(self) -> None:
        """Count the item whose body has ended as finished, if there is one. That is a checkpoint."""
        if self._note_handled_item():
            if self._is_due:
                self._store()
            self._reach_checkpoint()

    async def aadvance(self) -> None:
        """The `async` form of `advance`."""
        if self._note_handled_item():
            if self._is_due:
                await asyncio.to_thread(self._store)
            self._reach_checkpoint()

    def _note_handled_item(self) -> bool:
        if self._handled is None:
            return False
        self._entry, self._handled = self._handled, None
        self._steps.note(self._entry)
        return True

    @property
    def _is_due(self) -> bool:
        return time.monotonic() - self._stored_at >= _CURSOR_EVERY_S

    def _store(self) -> None:
        self._steps.store(self._entry)
        self._stored_at = time.monotonic()

    def _reach_checkpoint(self) -> None:
        self._steps.reach_checkpoint(self._entry.name, self._entry.done)

    def finish(self) -> None:
        duration_s = time.monotonic() - self._counted_from
        self._entry = replace(self._entry, value=None, duration_s=duration_s, finished_at=self._steps.now())
        self._store()
        self._reach_checkpoint()


def sleep(name: str, duration: str | timedelta | float) -> None:
    """Return the task to the broker, and continue it after a time. It occupies no slot in between.

    Outside a worker this blocks, except in an eager call, which skips the wait as it skips a countdown.

    Args:
        name: Identifies the sleep within the task.
        duration: A text such as "1h", a `timedelta`, or seconds.

    Raises:
        StepError: If the name is repeated, the duration is invalid, or a database transaction is open.
    """
    duration_s, steps = _seconds(name, duration), _current_steps(name)
    if steps is None:
        time.sleep(0 if _is_eager() else duration_s)
        return
    steps.open()
    _sleep(steps, _begin(steps, name, "sleep"), duration_s)


async def asleep(name: str, duration: str | timedelta | float) -> None:
    """The `async` form of `sleep`."""
    duration_s, steps = _seconds(name, duration), await _open_in_thread(name)
    if steps is None:
        await asyncio.sleep(0 if _is_eager() else duration_s)
    else:
        await asyncio.to_thread(_sleep, steps, _begin(steps, name, "sleep"), duration_s)


def _sleep(steps: ResumableRun, entry: Entry, duration_s: float) -> None:
    if entry.finished_at is None:
        entry = replace(entry, wake_at=entry.wake_at or entry.started_at + duration_s)
        steps.sleep(entry)
        now = steps.now()
        steps.store(replace(entry, duration_s=max(now - entry.started_at, 0), finished_at=now))
        steps.reach_checkpoint(entry.name)


def _is_eager() -> bool:
    run = CURRENT_RUN.get()
    return run is not None and run.request.is_eager


def _current_steps(name: object) -> ResumableRun | None:
    if not (isinstance(name, str) and 0 < len(name) <= _MAX_NAME_CHARS and name.isprintable()):
        raise _argument_error(
            f"{name!r:.40}",
            "its name is invalid",
            f"pass a printable string of 1 to {_MAX_NAME_CHARS} characters first",
        )
    run = CURRENT_RUN.get()
    return None if run is None else steps_of(run)


async def _open_in_thread(name: str) -> ResumableRun | None:
    steps = _current_steps(name)
    if steps is not None and not steps.is_open:
        await asyncio.to_thread(steps.open)
    return steps


def _begin(steps: ResumableRun, name: str, kind: Kind) -> Entry:
    _refuse_open_transaction(steps, name)
    return steps.begin(name, kind)


def _refuse_open_transaction(steps: ResumableRun, name: str) -> None:
    if any(is_open() for is_open in TRANSACTION_CHECKS):
        raise StepError(
            "TASK-025",
            f'the step "{name}" is inside a database transaction, whose rollback would undo finished work',
            at=steps.task_name,
            fix="open the transaction inside the step's function, or inside the loop's body",
        )


def _require_function(name: str, function: object, *, is_async: bool) -> None:
    if not callable(function):
        problem = f"it needs a function, and got {type(function).__name__}"
        raise _argument_error(
            name, problem, 'pass the function and then its arguments: step("name", load, path)'
        )
    if not is_async and inspect.iscoroutinefunction(function):
        raise _argument_error(name, "its function is a coroutine function", "use `await celeriac.astep()`")


def _require_items(name: str, items: object, cursor: object, total: object, kinds: Any) -> None:
    if total is not None and not (type(total) is int and 0 <= total < 2**63):
        raise _argument_error(name, f"its total is {total!r:.40}", "pass the number of items as an int")
    if not (isinstance(items, kinds) if cursor is None else callable(items) and callable(cursor)):
        raise _argument_error(
            name,
            "it needs an iterable, or else two functions: one that reads the items after a cursor, and `cursor`",
            'write each("name", items) or each("name", lambda after: read(after), cursor=lambda item: item.id)',
        )
    if isinstance(items, set | frozenset):
        raise _argument_error(name, "the order of a set differs between runs", "pass sorted(items)")


def _seconds(name: str, duration: object) -> float:
    try:
        if isinstance(duration, int | float):
            duration = timedelta(seconds=duration)
        if not isinstance(duration, timedelta):
            duration = parse_duration(str(duration))
    except (ValueError, OverflowError) as error:
        raise _argument_error(name, f"its duration is invalid: {error}", 'write it like "1h"') from None
    if duration > _LONGEST_SLEEP:
        raise _argument_error(name, "its duration is longer than a hundred years", 'write it like "1h"')
    return max(duration.total_seconds(), 0.0)


def _argument_error(name: str, problem: str, fix: str) -> StepError:
    run = CURRENT_RUN.get()
    at = None if run is None else run.task.name
    return StepError("TASK-026", f'the step "{name}" cannot run: {problem}', at=at, fix=fix)
