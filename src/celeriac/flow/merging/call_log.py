"""What a worker must know about equal calls, beyond their claim, to merge a call that its sender could not.

A claim describes only a task that is pending. A call from the outbox can reach a worker after that task has ended, or
while a newer call without a claim is on its way. One document for each claim records both.

A call that waits for an equal one is parked on the condition that the claim and the log are unchanged, and marks the
log as awaited. A commit that ends a call of the claim removes that mark, and wakes the parked calls.
"""

from collections.abc import Callable
from datetime import timedelta
from typing import Any

import msgspec
from msgspec.structs import replace

from celeriac.backends.base import ResultBackend
from celeriac.backends.order import issue_of
from celeriac.coordination import Change, Write
from celeriac.coordination.permits import ParkedMessage
from celeriac.flow.context import FlowContext
from celeriac.flow.identity import short_sha256_digest
from celeriac.flow.merging.claims import (
    Companion,
    Documents,
    DuplicateCallRule,
    UniquenessClaim,
    newest_call_key,
)

#: A duplicate that is delivered later than this runs again. Results are kept for as long by default.
_KEEP = timedelta(days=1)
#: The prefix of the documents' names within a plan.
CALL_LOGS = "equal-calls:"


class LoggedRun(msgspec.Struct, frozen=True, omit_defaults=True):
    """The run whose result duplicates receive. Times are epoch seconds on the store's clock.

    Attributes:
        call: The name of its call.
        covers_until: A call that was requested by then is merged into it. That is its start if the newest call wins or
            its claim ends then, and otherwise its end.
        place: When its call was made, in microseconds.
        arguments: The digest of its arguments, if the newest call wins.
        has_failed: Whether it is known to have failed, which matters if it stores no result.
        is_unclaimed: Whether its sender has left the merging to the worker.
        issue: What tells its result from those of other calls with its task id, or None if that is unknown.
        ended_at: When its call has ended, or 0.
        is_continued: Whether it has left its result to another call with its task id, as `replace()` does.
        due, queue: When and where its latest retry or deferral is delivered.
    """

    task_id: str
    call: str | None
    covers_until: float
    place: int = 0
    arguments: str = ""
    has_result: bool = True
    has_failed: bool = False
    is_unclaimed: bool = False
    issue: str | None = None
    ended_at: float = 0.0
    is_continued: bool = False
    due: float = 0.0
    queue: str = ""

    def owns_result(self, backend: object) -> bool:
        """Return whether the result under its task id can be its own. Only Celeriac's backends record the writer."""
        if self.issue is None or not isinstance(backend, ResultBackend):
            return True
        writer = backend.stored_lineage(self.task_id)
        if writer and self.call and not self.is_continued and not writer.endswith(self.call):
            return False
        return issue_of(writer) == self.issue

    def as_claim(self) -> UniquenessClaim:
        """Return what shows whether the call is still on its way."""
        return UniquenessClaim(
            self.task_id, is_sent=True, due=max(self.due, self.covers_until), queue=self.queue
        )


class PendingCall(msgspec.Struct, frozen=True, omit_defaults=True):
    """The newest call that has no claim, and has not started.

    Attributes:
        due: When it is to run.
        burst_since: When the oldest call was requested that is waiting for it.
    """

    task_id: str
    place: int
    due: float
    burst_since: float
    queue: str = ""
    expires_at: float = 0.0

    def as_claim(self) -> UniquenessClaim:
        """Return what shows whether the call is still on its way."""
        return UniquenessClaim(
            self.task_id, is_sent=True, due=self.due, queue=self.queue, expires_at=self.expires_at
        )


class CallLog(msgspec.Struct, frozen=True, omit_defaults=True):
    """The stored document. `is_awaited` says that calls may be parked until an equal one ends."""

    last: LoggedRun | None = None
    pending: PendingCall | None = None
    is_awaited: bool = False

    def with_pending(self, call: PendingCall) -> CallLog:
        """Return the log with a call that is on its way, unless a newer one is known."""
        pending = self.pending
        if self.last is not None and call.place <= self.last.place:
            return self
        if pending is None:
            return replace(self, pending=call)
        newest = call if call.place >= pending.place else pending
        since = min(call.burst_since, pending.burst_since)
        return replace(self, pending=replace(newest, burst_since=since))

    def with_run(self, run: LoggedRun) -> CallLog:
        """Return the log with a run, which ends the wait of the calls that are not newer."""
        is_newer_pending = self.pending is not None and self.pending.place > run.place
        return replace(self, last=run, pending=self.pending if is_newer_pending else None)

    def without_pending(self, task_id: str) -> CallLog:
        """Return the log without a call that will not run."""
        if self.pending is None or self.pending.task_id != task_id:
            return self
        return replace(self, pending=None)


class CallLogs:
    """Decodes the logs of one plan, and builds the changes to them.

    Args:
        publish: Takes the calls that a change has woken.
    """

    def __init__(self, context: FlowContext, publish: Callable[[list[ParkedMessage]], object]) -> None:
        self._context = context
        self.publish = publish

    def key_of(self, name: str) -> str:
        """Return the key of a claim's log."""
        return self._context.names.document_key(CALL_LOGS + short_sha256_digest(name))

    def queue_of(self, name: str) -> str:
        """Return the permit queue in which the duplicates of a claim wait."""
        return self._context.names.permit_queue_name("merging", short_sha256_digest(name))

    def decode(self, documents: Documents, name: str) -> CallLog:
        """Return the log among documents that have been read, which is empty if none is stored."""
        found = documents[self.key_of(name)]
        return msgspec.json.decode(found.value, type=CallLog) if found and found.value else CallLog()

    def change(self, name: str, rule: DuplicateCallRule, stored: CallLog, log: CallLog) -> Change:
        """Return the change from one log to another, which wakes the parked calls if it is no longer awaited."""
        if log == stored:
            return Change()
        due = max((call.due for call in (log.last, log.pending) if call), default=0.0)
        ahead_s = max(due - self._context.clock.now(), 0.0)
        write = Write(msgspec.json.encode(log), _KEEP + timedelta(seconds=rule.lasts_s + ahead_s))
        wakes = [self.queue_of(name)] if stored.is_awaited and not log.is_awaited else []
        return Change(writes={self.key_of(name): write}, wakes=wakes)

    def updating(
        self, name: str, rule: DuplicateCallRule, update: Callable[[CallLog, UniquenessClaim | None], CallLog]
    ) -> Companion[Any]:
        """Return an update of a log that accompanies a change to its claim, which it receives as it was before."""

        def change(documents: Documents, claim: UniquenessClaim | None, _: object) -> Change:
            stored = self.decode(documents, name)
            return self.change(name, rule, stored, update(stored, claim))

        return Companion([self.key_of(name)], change, self.publish)


def overtaking_call(documents: Documents, name: str, run: LoggedRun, *, is_holder: bool) -> str | Change:
    """Return the id of a newer call that has started, or else the change that records a run as the newest.

    Between two holders of the claim, the later holder is the newer call, whatever the senders' clocks say.
    """
    key = newest_call_key(name)
    found = documents[key]
    place, task_id, was_holder = msgspec.json.decode(found.value) if found and found.value else (0, "", False)
    if place > run.place and task_id != run.task_id and not (is_holder and was_holder):
        return str(task_id)
    is_holder = is_holder or (task_id == run.task_id and was_holder)
    newest = msgspec.json.encode([max(run.place, place), run.task_id, is_holder])
    return Change(writes={key: Write(newest, _KEEP)})
