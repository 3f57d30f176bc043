"""Explains why a task started more than once."""

from collections.abc import Sequence
from itertools import pairwise, takewhile
from typing import Literal

import msgspec

from celeriac.control.actions.steps import SUSPENSION_CAUSES
from celeriac.control.history import History
from celeriac.records import FINAL, RunEvent, RunFilter, RunRecord, without_blocked_starts
from celeriac.system.death_log import LoggedDeath

RepeatKind = Literal[
    "retry", "crash", "lease", "shutdown", "checkpoint", "requeue", "operator", "resent", "unknown"
]

#: The kinds that nobody asked for. The earlier attempt may have done some or all of its work.
UNPLANNED: tuple[RepeatKind, ...] = ("crash", "lease", "shutdown", "unknown")
#: The values of `EventDetail.cause`.
_CAUSES: dict[str, tuple[RepeatKind, str]] = {
    "crash": ("crash", "its process died"),
    "permit-lost": ("lease", "its worker could not renew its permit, and stopped it"),
    "time-limit": ("crash", "its process was killed at the hard time limit"),
    "shutdown": ("shutdown", "its worker was shut down, as in a deploy, before the task had finished"),
    "disconnected": ("lease", "its worker lost the connection to the broker"),
    "rejected": ("requeue", "the task rejected its message and asked for it to be requeued"),
    "retry-unsent": ("requeue", "its retry could not be sent to the broker"),
    "outcome-unstored": ("requeue", "its result or its dead letter could not be stored"),
}
_ADVICE: dict[RepeatKind, str] = {
    "crash": "look for an out-of-memory kill or a crash in the worker's log",
    "lease": "check whether the worker was killed, was suspended or lost its network",
    "shutdown": "set the pool's grace above the task's run time",
}
#: The advice for a process that a signal has ended.
_SIGNAL_ADVICE = {
    "SIGKILL": "look for an out-of-memory kill in the kernel's log, or for what else sends SIGKILL",
    **dict.fromkeys(("SIGSEGV", "SIGBUS", "SIGABRT"), "look for a crash of native code in the worker's log"),
}


class Repeat(msgspec.Struct, frozen=True, kw_only=True):
    """A start of a task that had started before.

    Attributes:
        at: When it started, in epoch seconds.
        number: Its position among the task's starts, so the first repeat is 2.
        cause: Why it started, as a clause that can follow "because".
    """

    at: float
    number: int
    kind: RepeatKind
    cause: str

    @property
    def advice(self) -> str:
        """What to do about an unplanned repeat."""
        specific = advise_on_death(self.cause) or _ADVICE.get(self.kind)
        general = "make sure that the task is safe to run twice"
        return f"{specific}, and {general}" if specific else general


def advise_on_death(cause: str) -> str | None:
    """Return what to look for if the cause of a death names a signal."""
    return next((advice for name, advice in _SIGNAL_ADVICE.items() if name in cause), None)


def explain_repeats(record: RunRecord, deaths: Sequence[LoggedDeath] = ()) -> list[Repeat]:
    """Return every recorded start of a task except the first, oldest first.

    `deaths` are those of this host's workers. The history alone cannot tell a killed worker from a frozen one.
    """
    events = without_blocked_starts(record.run.history)
    starts = [index for index, event in enumerate(events) if event.state == "running"]
    repeats = []
    # The history of a task with many retries lacks the first ones.
    first_number = (events[starts[0]].attempt or 1) if starts else 1
    for number, (previous, current) in enumerate(pairwise(starts), first_number + 1):
        kind, cause = _explain_start(events[:previous], events[previous], events[previous + 1 : current + 1])
        if kind in ("shutdown", "unknown"):
            # A suspended task is published before the suspension is reported, so it can start first.
            late = takewhile(lambda event: event.state != "running", events[current + 1 :])
            suspension = next((event for event in late if _ends_run(event, events[previous])), None)
            kind, cause = (suspension and describe_interruption(suspension)) or (kind, cause)
        if kind in ("lease", "unknown") and (death := _find_death(deaths, events[previous], events[current])):
            kind, cause = "crash", f"its worker {death.worker} died ({death.cause})"
        repeats.append(Repeat(at=events[current].at, number=number, kind=kind, cause=cause))
    return repeats


def _find_death(deaths: Sequence[LoggedDeath], start: RunEvent, restart: RunEvent) -> LoggedDeath | None:
    own = (death for death in deaths if death.worker == start.worker)
    return next((death for death in own if start.at <= death.at and death.after <= restart.at), None)


def describe_interruption(event: RunEvent) -> tuple[RepeatKind, str] | None:
    """Return why a worker gave up an attempt, if this event reports that."""
    if event.suspension == "sleep":
        return "checkpoint", "its sleep had ended"
    if event.suspension is not None:
        cause = SUSPENSION_CAUSES.get(event.suspension)
        return "checkpoint", "it had stopped at a checkpoint" + (f" when {cause}" if cause else "")
    name, _, status = ((event.detail and event.detail.cause) or "").partition(":")
    if status.startswith("signal"):
        return "crash", f"its process was killed by {status}"
    if status:
        return "crash", f"its process ended with {status.replace('exitcode', 'exit code')}"
    return _CAUSES.get(name)


def find_unplanned_repeats(
    history: History, since: float, deaths: Sequence[LoggedDeath] = (), limit: int = 200
) -> list[tuple[RunRecord, Repeat]]:
    """Return the tasks that started again after an interruption since this time, each with its latest such start.

    The most recently updated task comes first.

    Raises:
        RecordsError: If the records are unavailable.
    """
    found = []
    for record in history.search(RunFilter(was_interrupted=True, seen_after=since), limit).runs:
        repeats = [it for it in explain_repeats(record, deaths) if it.kind in UNPLANNED and it.at >= since]
        if repeats:
            found.append((record, repeats[-1]))
    return found


def _explain_start(  # noqa: PLR0911
    earlier: Sequence[RunEvent], previous: RunEvent, later: Sequence[RunEvent]
) -> tuple[RepeatKind, str]:
    """Explain the last of `later`, which are the events since the start `previous`."""
    start = later[-1]
    if start.generation > previous.generation:
        return "operator", "an operator replayed its dead letter"
    retry = next((event for event in later if event.state == "retrying"), None)
    if retry and retry.detail and retry.detail.retried_on:
        return "retry", f"it was retried after {retry.detail.retried_on}"
    # A retry is published before it is reported, so it can start first.
    attempt = start.attempt or 0
    previous_attempt = previous.attempt or attempt
    if retry is not None or attempt > previous_attempt:
        return "retry", "it was retried"

    interruptions = list(filter(None, map(describe_interruption, later)))
    for kind, reason in interruptions:
        # A suspension among these events can be the late report of an earlier run.
        if kind != "checkpoint":
            return kind, reason
    if interruptions:
        return interruptions[0]

    since_last_start = takewhile(lambda event: event.state != "running", reversed(earlier))
    has_finished = any(event.state in FINAL for event in later)
    if not has_finished and any(event.is_draining_marker for event in since_last_start):
        return _CAUSES["shutdown"]
    worker = previous.worker or "its worker"
    receipts = [event for event in earlier if event.state == "received"][-1:]
    if _crash_count(later) > _crash_count(receipts):
        return "lease", f"{worker} lost its lease on the message: it was killed, froze or lost its connection"
    if has_finished:
        earlier_send_times = {event.sent_at for event in receipts}
        later_send_times = {event.sent_at for event in later if event.sent_at is not None}
        if later_send_times - earlier_send_times:
            return "resent", "it was sent again with the same id"
        return "unknown", f"the broker delivered it again, although {worker} had finished it"
    if any(event.state == "returned" and not event.blocked for event in later):
        return "unknown", f"{worker} requeued it without reporting why"
    return "unknown", f"the broker delivered it again, and {worker} never reported the end of its attempt"


def _ends_run(event: RunEvent, start: RunEvent) -> bool:
    # A suspension for a crash comes from the run after the one that was cut short.
    return event.suspension not in (None, "crash") and event.worker == start.worker


def _crash_count(events: Sequence[RunEvent]) -> int:
    return max((event.detail.crashes for event in events if event.detail), default=0)
