"""What a worker must know about equal calls, beyond their claim, to merge a call that its sender could not.

A claim describes only a task that is pending. A call from the outbox can reach a worker after that task has ended, or
while a newer call without a claim is on its way. One document for each claim records both.
"""

from collections.abc import Callable
from datetime import timedelta

import msgspec
from msgspec.structs import replace

from celeriac.backends.base import ResultBackend
from celeriac.backends.order import issue_of
from celeriac.coordination import ANY_VERSION
from celeriac.coordination.documents import update_document
from celeriac.flow.context import FlowContext
from celeriac.flow.identity import short_sha256_digest
from celeriac.flow.merging.claims import DuplicateCallRule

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


def is_result_of_run(backend: object, task_id: str, issue: str | None) -> bool:
    """Return whether the result under a task id can be a logged run's. Only Celeriac's backends record its writer."""
    if issue is None or not isinstance(backend, ResultBackend):
        return True
    return issue_of(backend.stored_lineage(task_id)) == issue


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


class CallLog(msgspec.Struct, frozen=True, omit_defaults=True):
    """The stored document."""

    last: LoggedRun | None = None
    pending: PendingCall | None = None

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
        return CallLog(run, self.pending if is_newer_pending else None)

    def without_pending(self, task_id: str) -> CallLog:
        """Return the log without a call that will not run."""
        if self.pending is None or self.pending.task_id != task_id:
            return self
        return replace(self, pending=None)


class CallLogStore:
    """The logs of one plan, by the name of their claim. Methods raise `CoordinationError` during an outage."""

    def __init__(self, context: FlowContext) -> None:
        self._context = context

    def load(self, name: str) -> CallLog:
        """Return a log, which is empty if none is stored."""
        found = self._context.store.load_document(self._key_of(name))
        return _decode(found and found.value)

    def update(self, name: str, rule: DuplicateCallRule, change: Callable[[CallLog], CallLog]) -> CallLog:
        """Change a log atomically, and return it."""
        updated = CallLog()

        def encode_change(stored: bytes | None) -> bytes | None:
            nonlocal updated
            log = _decode(stored)
            updated = change(log)
            return None if updated == log else msgspec.json.encode(updated)

        update_document(self._context.store, self._key_of(name), encode_change, _ttl_of(rule))
        return updated

    def overwrite(self, name: str, rule: DuplicateCallRule, log: CallLog) -> None:
        """Store a log, whatever was stored before."""
        value = msgspec.json.encode(log)
        self._context.store.compare_and_swap(self._key_of(name), ANY_VERSION, value, _ttl_of(rule))

    def _key_of(self, name: str) -> str:
        return self._context.names.document_key(CALL_LOGS + short_sha256_digest(name))


def _ttl_of(rule: DuplicateCallRule) -> timedelta:
    return _KEEP + timedelta(seconds=rule.lasts_s + rule.quiet_s)


def _decode(stored: bytes | None) -> CallLog:
    return msgspec.json.decode(stored, type=CallLog) if stored else CallLog()
