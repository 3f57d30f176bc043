"""Decides which failures of steps are stored for good.

A failure is *pending* at first: it is stored with the next checkpoint, but is deleted if it ends the run, so that a
retry tries the step again. It is *handled* once code that has seen it begins another step. Every later run then raises
it again, and takes the same branch. A step that merely runs beside the failed one has not seen its failure.
"""

from __future__ import annotations

import sys
import threading
from collections import Counter
from collections.abc import Collection
from contextvars import ContextVar
from dataclasses import dataclass

from msgspec.structs import replace

from celeriac.flow.waits.values import ValueCodec
from celeriac.steps.failures import encode_failure, mark_as_handled, rebuild_failure, related_errors
from celeriac.steps.journal import Entry
from celeriac.steps.stored import ClaimedJournal


@dataclass(eq=False)
class _Pending:
    entry: Entry
    error: BaseException
    #: Whether another step has begun since, so that something may have acted on the failure.
    is_passed: bool = False


#: The failures that were raised to the current coroutine or thread.
_SEEN: ContextVar[tuple[_Pending, ...]] = ContextVar("celeriac-seen-failures", default=())


class FailureLedger:
    """The failed attempts of one run's steps. It only notes entries, and its caller writes them."""

    def __init__(self, journal: ClaimedJournal, codec: ValueCodec) -> None:
        self._journal, self._codec = journal, codec
        self._attempts: Counter[str] = Counter()
        self._pending: dict[str, _Pending] = {}
        self._lock = threading.RLock()

    def stored_failure(self, step: str) -> tuple[Entry, BaseException] | None:
        """Return the failure that the next attempt at a step had in an earlier run, if it had one."""
        entry = self._journal.find(self._next_name(step))
        if entry is None or entry.value is None:
            return None
        return entry, rebuild_failure(self._codec.decode(entry.value, entry.name))

    def count_faster_failures(self, failure: Entry) -> int:
        """Return how many stored failures of other steps came while this one's step was running."""
        ended_at = failure.started_at + failure.duration_s
        return sum(
            other.is_failure and failure.started_at <= other.started_at + other.duration_s < ended_at
            for other in (*self._journal.settled_entries(), *self._journal.open_entries())
            if other.step != failure.step
        )

    def record(self, step: Entry, error: BaseException, duration_s: float) -> None:
        """Count a failed attempt, which is new or stored."""
        with self._lock:
            name = self._next_name(step.name)
            self._attempts[step.name] += 1
            entry = self._journal.find(name)
            if entry is None:
                value, shown = encode_failure(self._codec, error, name), type(error).__name__
                entry = Entry(
                    name,
                    "step",
                    step.order,
                    step.started_at,
                    duration_s,
                    None,
                    value,
                    shown,
                    within=step.within,
                    output=step.output,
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
            for step in steps if self._attempts else ():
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
