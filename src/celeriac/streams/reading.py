"""The reader's side of a stream.

The result decides how a task has ended, because a run that is killed writes no ending, and one that has returned can
still fail to store its result. A reader therefore asks for the result whenever the stream is quiet.
"""

import asyncio
import math
import threading
import time
from bisect import bisect
from collections import deque
from collections.abc import AsyncGenerator, Iterator
from contextlib import aclosing, suppress
from functools import partial
from typing import Any, Literal, NamedTuple

from celery import states

from celeriac.coordination.streams import PAGE_SIZE, Stored
from celeriac.errors import (
    CoordinationUnavailable,
    StreamError,
    StreamFailed,
    StreamRestarted,
    StreamTimeout,
    StreamTruncated,
)
from celeriac.flow.context import FlowContext
from celeriac.streams.entries import Ending, Entry, EntryCodec, decode_entry, position_of, stream_key
from celeriac.system.backoff import Backoff
from celeriac.system.deadlines import deadline
from celeriac.system.threads import run_in_thread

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
type _Entries = list[tuple[int, Entry]]


class StreamEvent(NamedTuple):
    """Something that happened in a stream.

    Attributes:
        kind: "value" has output. After "restarted", discard the earlier values. Those that still count follow again.
            "resumed" needs no action. "truncated" stands for values that are no longer stored. The last event is the
            task's outcome.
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
        self.key = stream_key(context, task_id)
        #: The position and the offset of the latest entry, and the offset of the latest event.
        self.position, self._offset, self._told = position_of(after), after, after
        self._latest: Entry | None = None
        self.events: deque[StreamEvent] = deque()
        self.has_ended = False
        self.check_at = 0.0
        self._checks = Backoff(0.005, _CHECK_EVERY_S)
        self._is_joining = not after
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

    def accept(self, position: int, data: bytes) -> bool:
        """Add the events of an entry that simply continues its run. Return False if the store must be read."""
        entry = decode_entry(data)
        is_next = position == self.position + 1 and entry.number > 1 and not entry.withdrawn
        if is_next := is_next and entry.offset(position, back=1) == self._offset:
            self._add(position, entry)
        return is_next

    def catch_up(self, wait_s: float = 0.0) -> bool:
        """Add the events up to the end of the stream, without withdrawn values. Return whether it had more entries."""
        if not (entries := self._read(self.position, wait_s)):
            return False
        if self._is_joining:  # The latest run may continue one that has itself started again.
            starts = (
                at for at, entry in entries if entry.number == 1 and not (entry.continues or entry.ending)
            )
            self.position = max(starts, default=self.position + 1) - 1
        elif self._offset and not self._follows(*entries[0]):
            entries = self._read(0)
            self._restart()
        elif self._told and any(entry.withdrawn for _, entry in entries):
            entries = self._read(0)
            if any(at <= self.position < by for at, by in _find_withdrawn(entries).items()):
                self._restart()
        withdrawn = _find_withdrawn(entries)
        for position, entry in entries:
            if position > self.position:
                self._add(position, entry, is_withdrawn=position in withdrawn)
        return True

    def _read(self, after: int, wait_s: float = 0.0) -> _Entries:
        streams = self._context.store.streams
        stored = page = streams.read(self.key, after, wait_s)
        while len(page) == PAGE_SIZE:
            page = streams.read(self.key, page[-1][0])
            stored += page
        return [(position, decode_entry(data)) for position, data in stored]

    def _follows(self, position: int, entry: Entry) -> bool:
        """Return False if the entry at the cursor's position is another than the reader has received."""
        if entry.number > (distance := position - self.position):
            return entry.offset(position, back=distance) == self._offset
        found = self._context.store.streams.read(self.key, self.position - 1)[:1]
        return all(at > self.position or decode_entry(data).offset(at) == self._offset for at, data in found)

    def _restart(self) -> None:
        self.position, self._offset, self._latest = 0, 0, None
        self._tell(StreamEvent("restarted", 0))

    def _tell(self, event: StreamEvent) -> None:
        self.events.append(event)
        self._told = event.offset

    def _add(self, position: int, entry: Entry, *, is_withdrawn: bool = False) -> None:
        has_value = not (entry.ending or is_withdrawn)
        value = self._codec.decode(entry) if has_value else None
        latest, is_adjacent = self._latest, position == self.position + 1
        is_other_run = latest is not None and latest.run != entry.run
        skips_numbers = (
            latest is not None and entry.number > 1 and (is_other_run or entry.number != latest.number + 1)
        )
        if not is_adjacent or skips_numbers or entry.follows_gap:
            if (is_other_run or position - entry.number >= self.position > 0) and not entry.continues:
                self._tell(StreamEvent("restarted", self._told))
            self._tell(
                StreamEvent("truncated", self._told if is_adjacent else entry.offset(position, back=1))
            )
        if entry.number == 1 and position > 1 and entry.ending in (None, "succeeded"):
            self._tell(StreamEvent("resumed" if entry.continues else "restarted", self._told))
        self.position, self._offset, self._latest = position, entry.offset(position), entry
        self._is_joining = False
        self.check_at = 0.0 if entry.outcome else time.monotonic() + _CHECK_EVERY_S
        self._checks.reset()
        if has_value:
            self._tell(StreamEvent("value", self._offset, value))

    @property
    def _saw_outcome(self) -> bool:
        return self._latest is not None and self._latest.outcome is not None

    def _fetch(self, wait_s: float) -> bool:
        if self._is_joining:
            found = self._context.store.streams.last(self.key)
            if found and not (last := decode_entry(found[1])).continues:
                # Skip the output of earlier runs. An ending by itself is not a run.
                is_only_ending = last.ending and last.number == 1 and not last.is_replayed
                self.position = 0 if is_only_ending else max(found[0] - last.number, 0)
        has_more = self.catch_up(min(wait_s, self.check_at - time.monotonic()))
        self._is_joining = False
        return has_more or (time.monotonic() >= self.check_at and self._check_for_end())

    def _check_for_end(self) -> bool:
        state = ""
        with suppress(Exception), deadline(_RESULT_TIMEOUT_S):  # Each backend has its own errors.
            state = self._context.read_result_state(self._task_id)
        # In this order, everything that the task wrote before its result is found.
        position, data = self._context.store.streams.last(self.key) or (0, b"")
        last = decode_entry(data) if data else None
        self.check_at = time.monotonic() + (
            self._checks.next_delay_s() if self._saw_outcome else _CHECK_EVERY_S
        )
        if last is not None and last.offset(position) != self._offset:
            if position <= self.position:  # The store has lost entries that the reader has received.
                self._restart()
            return True
        is_outdated = state == states.FAILURE and last is not None and last.is_replayed
        ending = None if is_outdated else _ENDINGS.get(state)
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
            if self._offset and not self._saw_outcome:
                self._tell(StreamEvent("truncated", self._offset))
        elif ending == "succeeded" and last.ending != ending and not last.is_resumable:
            # The run that succeeded wrote nothing, so these values are not its output.
            self._tell(StreamEvent("restarted", self._offset))
        elif ending == "succeeded" and last.ending is None and last.serial is not None:
            self._tell(
                StreamEvent("truncated", self._offset)
            )  # Every run of a resumable task writes its end.
        self._tell(StreamEvent(ending, self._offset))
        self.has_ended = True


def _find_withdrawn(entries: _Entries) -> dict[int, int]:
    """Return the position of each withdrawn value, with that of the entry which withdraws it."""
    serials: dict[int, int] = {}
    withdrawn = {}
    for position, entry in entries:
        if entry.number == 1 and not entry.continues:
            serials.clear()
        if entry.withdrawn:
            for at, serial in list(serials.items()):
                index = bisect(entry.withdrawn, serial, key=lambda pair: pair[0])
                if index and serial <= entry.withdrawn[index - 1][1]:
                    withdrawn[at] = position
                    del serials[at]
        if entry.ending is None:
            serials[position] = entry.serial or 0
    return withdrawn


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

    async def __aiter__(self) -> AsyncGenerator[Any]:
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

    async def aevents(self) -> AsyncGenerator[StreamEvent]:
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
                    elif (stored := pushed.popleft()) is None or (
                        stored[0] > cursor.position and not cursor.accept(*stored)
                    ):
                        pushed.clear()
                        must_fetch = True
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
                    f"task {task_id} has started again or has withdrawn output",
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
