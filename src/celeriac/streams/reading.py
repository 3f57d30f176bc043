"""The reader's side of a stream.

The result decides how a task has ended, because a run that is killed writes no ending, and one that has returned can
still fail to store its result. A reader therefore asks for the result whenever the stream is quiet.
"""

from __future__ import annotations

import asyncio
import math
import threading
import time
from collections import deque
from collections.abc import AsyncGenerator, Iterator
from contextlib import aclosing, suppress
from functools import partial
from typing import Any, Literal, NamedTuple

from celery import states

from celeriac.coordination.streams import Stored
from celeriac.errors import (
    CoordinationUnavailable,
    StreamError,
    StreamFailed,
    StreamRestarted,
    StreamTimeout,
    StreamTruncated,
)
from celeriac.flow.context import FlowContext
from celeriac.streams.entries import Ending, Entry, EntryCodec, decode_entry, stream_key
from celeriac.system.backoff import Backoff
from celeriac.system.deadlines import deadline
from celeriac.tasks.typed.waiting import run_in_thread

_ENDINGS: dict[str, Ending] = {
    states.SUCCESS: "succeeded",
    states.FAILURE: "failed",
    states.REVOKED: "revoked",
}
_CHECK_EVERY_S, _RESULT_TIMEOUT_S = 1.0, 3.0
#: How long a reader waits for an unavailable store, and its delay between attempts.
_PATIENCE_S, _RETRY_S = 60.0, 0.25
_MAX_OFFSET = 2**53
#: A reader that falls further behind its notifications reads from the store instead.
_MAX_PUSHED = 32


class StreamEvent(NamedTuple):
    """Something that happened in a stream.

    Attributes:
        kind: "value" has output. After "restarted", discard the earlier values. After "resumed", keep them.
            "truncated" stands for values that are no longer stored. The last event is the task's outcome.
        offset: Pass this as `after` to continue from this event.
        value: What the task wrote, if `kind` is "value".
    """

    kind: Literal["value", "restarted", "resumed", "truncated", "succeeded", "failed", "revoked"]
    offset: int
    value: Any = None


class StreamCursor:
    """Turns the entries after an offset into `events`."""

    def __init__(self, context: FlowContext, task_id: str, after: int) -> None:
        self._context, self._task_id, self._codec = context, task_id, EntryCodec(context.app, task_id)
        self.key, self.offset = stream_key(context, task_id), after
        self.events: deque[StreamEvent] = deque()
        self.has_ended = False
        self.check_at = 0.0
        self._checks = Backoff(0.005, _CHECK_EVERY_S)
        self._is_joining, self._saw_ending = not after, False
        self._failing_since = math.inf
        # A cancelled coroutine leaves its thread in `fetch`.
        self._fetching = threading.Lock()

    def fetch(self, wait_s: float) -> bool:
        """Read from the store, and return whether to do so again without waiting. This tolerates a short outage."""
        with self._fetching:
            try:
                has_more = not self.has_ended and self._fetch(wait_s)
            except CoordinationUnavailable:
                self._failing_since = min(self._failing_since, time.monotonic())
                if time.monotonic() - self._failing_since > _PATIENCE_S:
                    raise
                self.check_at = time.monotonic() + _RETRY_S
                time.sleep(min(wait_s, _RETRY_S))
                return False
            self._failing_since = math.inf
            return has_more

    def accept(self, offset: int, data: bytes) -> None:
        """Add the events of the next stored entry."""
        entry = decode_entry(data)
        value = None if entry.ending else self._codec.decode(entry)
        if offset > self.offset + 1:
            if offset - entry.number >= self.offset > 0 and not entry.continues:
                self.events.append(StreamEvent("restarted", self.offset))
            self.events.append(StreamEvent("truncated", offset - 1))
        if entry.number == 1 and offset > 1 and entry.ending in (None, "succeeded"):
            self.events.append(StreamEvent("resumed" if entry.continues else "restarted", offset - 1))
        self.offset, self._is_joining, self._saw_ending = offset, False, entry.ending is not None
        if entry.ending:
            self.check_at = 0.0
            self._checks.reset()
        else:
            self.check_at = time.monotonic() + _CHECK_EVERY_S
            self.events.append(StreamEvent("value", offset, value))

    def _fetch(self, wait_s: float) -> bool:
        streams = self._context.store.streams
        if self._is_joining:
            if (found := streams.last(self.key)) and not (last := decode_entry(found[1])).continues:
                # Skip the output of earlier runs. An ending by itself is not a run.
                self.offset = 0 if last.ending and last.number == 1 else max(found[0] - last.number, 0)
            self._is_joining = False
        entries = streams.read(self.key, self.offset, min(wait_s, self.check_at - time.monotonic()))
        for stored in entries:
            self.accept(*stored)
        return bool(entries) or (time.monotonic() >= self.check_at and self._check_for_end())

    def _check_for_end(self) -> bool:
        state = ""
        with suppress(Exception), deadline(_RESULT_TIMEOUT_S):  # Each backend has its own errors.
            state = self._context.read_result_state(self._task_id)
        # In this order, everything that the task wrote before its result is found.
        offset, data = self._context.store.streams.last(self.key) or (0, b"")
        last = decode_entry(data) if data else None
        self.check_at = time.monotonic() + (
            self._checks.next_delay_s() if self._saw_ending else _CHECK_EVERY_S
        )
        if last is not None and offset != self.offset:
            if offset < self.offset:  # The store has lost the stream, and the task has written it again.
                self.offset = 0
                self.events.append(StreamEvent("restarted", 0))
            return True
        ending = _ENDINGS.get(state)
        if (
            last is not None
            and state in ("", states.PENDING)
            and last.trusted_at <= self._context.clock.now()
        ):
            ending = last.ending
        if ending is not None:
            self._end(ending, last)
        return False

    def _end(self, ending: Ending, last: Entry | None) -> None:
        if last is None:
            if self.offset and not self._saw_ending:
                self.events.append(StreamEvent("truncated", self.offset))
        elif ending == "succeeded" and last.ending != ending and not last.is_resumable:
            # The run that succeeded wrote nothing, so these values are not its output.
            self.events.append(StreamEvent("restarted", self.offset))
        self.events.append(StreamEvent(ending, self.offset))
        self.has_ended = True


class StreamReader:
    """A task's stream. `for` and `async for` yield its values until the task has succeeded.

    They raise `StreamFailed` if it fails or is revoked. They raise `StreamRestarted`, `StreamTruncated` or
    `StreamTimeout` if the values do not simply continue. After those three, iterate again to read on.

    Attributes:
        offset: Pass this as `after` to continue in another reader.
    """

    def __init__(self, context: FlowContext, task_id: str, after: int, timeout: float | None) -> None:
        is_offset = isinstance(after, int) and 0 <= after < _MAX_OFFSET
        is_timeout = timeout is None or (isinstance(timeout, int | float) and timeout >= 0)
        if not (isinstance(task_id, str) and task_id and is_offset and is_timeout):
            raise StreamError(
                "TASK-085",
                "cannot read a stream with this task id, offset or timeout",
                at="timeout" if not is_timeout else "task_id" if is_offset else "after",
                fix="call it like read_stream(result.id, after=0, timeout=30)",
            )
        self._context, self._task_id, self._cursor = context, task_id, StreamCursor(context, task_id, after)
        self._timeout_s = math.inf if timeout is None else timeout
        self.offset, self._has_values = after, bool(after)

    def __iter__(self) -> Iterator[Any]:
        for event in self.events():
            if self._is_value(event):
                yield event.value

    async def __aiter__(self) -> AsyncGenerator[Any, None]:
        async with aclosing(self.aevents()) as events:
            async for event in events:
                if self._is_value(event):
                    yield event.value

    def events(self) -> Iterator[StreamEvent]:
        """Yield every `StreamEvent`, up to the task's outcome. Of the four exceptions, this raises only the timeout."""
        cursor = self._cursor
        while cursor.events or not cursor.has_ended:
            left_s, give_up_at = self._timeout_s, time.monotonic() + self._timeout_s
            while not cursor.events:
                if not cursor.fetch(left_s) and not cursor.events:
                    left_s = self._time_left_s(give_up_at)
            yield self._take()

    async def aevents(self) -> AsyncGenerator[StreamEvent, None]:
        """Yield the events in an event loop. No thread is occupied while the stream is quiet."""
        cursor, loop, changed = self._cursor, asyncio.get_running_loop(), asyncio.Event()
        pushed: deque[Stored | None] = deque(maxlen=_MAX_PUSHED)

        def wake(stored: Stored | None) -> None:
            pushed.append(stored)
            with suppress(RuntimeError):  # The loop has been closed.
                loop.call_soon_threadsafe(changed.set)

        streams, must_fetch = await run_in_thread(lambda: self._context.store.streams), True
        with streams.notifying(cursor.key, wake) as poll_s:
            while cursor.events or not cursor.has_ended:
                give_up_at = time.monotonic() + self._timeout_s
                while not cursor.events:
                    if must_fetch:
                        must_fetch = await run_in_thread(partial(cursor.fetch, 0))
                    elif not pushed:
                        changed.clear()
                        wait_s = min(
                            self._time_left_s(give_up_at), poll_s, cursor.check_at - time.monotonic()
                        )
                        timer = loop.call_later(wait_s, wake, None)
                        await changed.wait()
                        timer.cancel()
                    elif (stored := pushed.popleft()) is None or stored[0] > cursor.offset + 1:
                        pushed.clear()
                        must_fetch = True
                    elif stored[0] > cursor.offset:
                        cursor.accept(*stored)
                yield self._take()

    def _take(self) -> StreamEvent:
        event = self._cursor.events.popleft()
        self.offset = event.offset
        return event

    def _time_left_s(self, give_up_at: float) -> float:
        if (left_s := give_up_at - time.monotonic()) <= 0:
            raise StreamTimeout(
                "TASK-086",
                f"nothing has arrived from task {self._task_id} for {self._timeout_s:g} s",
                fix="iterate again to keep waiting, or find the cause with celeriac why",
            )
        return left_s

    def _is_value(self, event: StreamEvent) -> bool:
        task_id = self._task_id
        match event.kind:
            case "value":
                self._has_values = True
                return True
            case "restarted" if self._has_values:
                self._has_values = False
                raise StreamRestarted(
                    "TASK-087",
                    f"task {task_id} has started again",
                    fix="discard the earlier values and iterate again, or use events()",
                )
            case "truncated":
                raise StreamTruncated(
                    "TASK-088",
                    f"some values of task {task_id} are no longer stored",
                    fix="iterate again to read the rest",
                )
            case "failed" | "revoked" as state:
                raise StreamFailed(
                    "TASK-089", f"task {task_id} has ended as {state}", fix="find the cause with celeriac why"
                )
        return False
