"""Decides which failures of steps are stored for good.

A failure is *pending* at first: it is stored with the next checkpoint, but is deleted if it ends the run, so that a
retry tries the step again. It is *handled* once code that has seen it begins another step. Every later run then raises
it again, and takes the same branch. A step that merely runs beside the failed one has not seen its failure.

Steps that run side by side raise their stored failures in the order in which the task first saw them, and before any
new one, because `gather` passes on only the first.
"""

import asyncio
import math
import sys
import threading
import time
from collections import Counter
from collections.abc import Collection, Sequence
from contextvars import ContextVar

import msgspec
from msgspec.structs import replace

from celeriac.flow.waits.values import ValueCodec
from celeriac.steps.journals.documents import Entry
from celeriac.steps.journals.owned_journal import OwnedJournal
from celeriac.steps.journals.stored_errors import (
    encode_failure,
    mark_as_handled,
    rebuild_failure,
    related_errors,
)
from celeriac.steps.runs.scopes import Mode, Scope

#: How long a failure waits for an earlier one to be raised again. New code may no longer have that step.
_PATIENCE_S = 10.0
#: The time that a failure gets to travel up to the task's own coroutine before the next one is raised.
_HEAD_START_S = 0.02
#: Keeps the order of two failures if the clocks of two runs disagree.
_TICK_S = 1e-5


class _Pending(msgspec.Struct, eq=False):
    entry: Entry
    error: BaseException
    #: Whether another step has begun since, so that something may have acted on the failure.
    is_passed: bool = False


#: The failures that were raised to the current coroutine or thread.
_SEEN: ContextVar[tuple[_Pending, ...]] = ContextVar("celeriac-seen-failures", default=())


class FailedSteps:
    """The failed attempts of one run's steps. It only notes entries, and its caller writes them."""

    def __init__(self, journal: OwnedJournal, codec: ValueCodec) -> None:
        self._journal, self._codec = journal, codec
        self._attempts: Counter[str] = Counter()
        self._pending: dict[str, _Pending] = {}
        self._lock = threading.RLock()
        entries = (*journal.settled_entries(), *journal.open_entries())
        stored = [
            entry for entry in entries if entry.is_failure and entry.shown not in (None, "CancelledError")
        ]
        #: The stored failures that this run has yet to raise, in their order.
        self._upcoming = {entry.name: entry for entry in sorted(stored, key=_seen_at)}
        self._last_seen_at = max(map(_seen_at, stored), default=0.0)
        self._repeated_at = -math.inf

    def stored_failure(self, step: str) -> tuple[Entry, BaseException] | None:
        """Return the failure that the next attempt at a step had in an earlier run, if it had one."""
        entry = self._journal.find(self._next_name(step))
        if entry is None or entry.value is None:
            return None
        return entry, rebuild_failure(self._codec.decode(entry.value, entry.name))

    def count_failed(self, step: str) -> int:
        """Return how many attempts at a step have raised in this run, since the code around it last began."""
        return self._attempts[step]

    def skip_inside(self, step: str) -> None:
        """Record that the outcome of a step is stored, so that the failures inside it will not be raised."""
        with self._lock:
            for name in [name for name, entry in self._upcoming.items() if step in entry.inside]:
                del self._upcoming[name]

    async def wait_for_turn(self, mode: Mode, failure: Entry | None) -> None:
        """Wait until the stored failures before this one have been raised. None stands for a new failure."""
        seen_at, started = math.inf if failure is None else _seen_at(failure), time.monotonic()
        while self._first_upcoming_at() < seen_at or time.monotonic() < self._repeated_at + _HEAD_START_S:
            if time.monotonic() > max(started, self._repeated_at) + _PATIENCE_S:
                with self._lock:
                    self._upcoming.clear()
            await mode.pause(_HEAD_START_S / 4)

    def _first_upcoming_at(self) -> float:
        with self._lock:
            return next(map(_seen_at, self._upcoming.values()), math.inf)

    def record(self, step: Entry, error: BaseException, seen_at: float, scopes: Sequence[Scope]) -> None:
        """Count a failed attempt, which is new or stored. `scopes` are those around the step."""
        with self._lock:
            name = self._next_name(step.name)
            self._attempts[step.name] += 1
            entry = self._journal.find(name)
            if self._upcoming.pop(name, None):
                self._repeated_at = time.monotonic()
            if entry is None:
                if not isinstance(error, asyncio.CancelledError):
                    seen_at = self._last_seen_at = max(seen_at, self._last_seen_at + _TICK_S)
                value, shown = encode_failure(self._codec, error, name), type(error).__name__
                entry = Entry(
                    name,
                    "step",
                    step.order,
                    step.started_at,
                    seen_at - step.started_at,
                    None,
                    value,
                    shown,
                    within=step.within,
                    output=step.output,
                    inside=tuple(scope.name for scope in scopes),
                    release=step.release,
                    place=step.place,
                )
                self._journal.note(entry)
            if entry.finished_at is not None:
                mark_as_handled(error, step.name)
                return
            self._pending[name] = pending = _Pending(entry, error)
            _SEEN.set(
                (*(seen for seen in _SEEN.get() if self._pending.get(seen.entry.name) is seen), pending)
            )

    def begin(self, step: str, now: float, *, is_main: bool) -> bool:
        """Record that the work of a step is about to begin. Return whether the journal must be written first.

        Args:
            is_main: Whether the caller is the task's own coroutine or thread, to which all failures lead.
        """
        if not self._pending:
            return False
        must_write, seen, being_handled = False, _SEEN.get(), list(map(id, related_errors(sys.exception())))
        with self._lock:
            for name, pending in list(self._pending.items()):
                if pending.entry.step == step:
                    continue
                if is_main or pending in seen or id(pending.error) in being_handled:
                    self._journal.note(replace(pending.entry, finished_at=now))
                    mark_as_handled(pending.error, pending.entry.step)
                    del self._pending[name]
                    must_write = True
                elif not pending.is_passed:
                    pending.is_passed = must_write = True
        return must_write

    def reset(self, steps: Collection[str]) -> None:
        """Forget the attempts and the pending failures of the steps inside one that has failed, or of an item."""
        with self._lock:
            if not self._attempts:
                return
            for step in steps:
                names = [f"{step}\t{attempt + 1}" for attempt in range(self._attempts.pop(step, 0))]
                self._journal.forget([name for name in names if self._pending.pop(name, None)])

    def end_with(self, error: BaseException) -> None:
        """Delete the pending failures that nothing has acted on, because the run has failed."""
        causes = set(map(id, related_errors(error)))
        with self._lock:
            self._journal.forget(
                [
                    name
                    for name, item in self._pending.items()
                    if not item.is_passed or id(item.error) in causes
                ]
            )

    def _next_name(self, step: str) -> str:
        return f"{step}\t{self._attempts[step] + 1}"


def _seen_at(failure: Entry) -> float:
    return failure.started_at + failure.duration_s
