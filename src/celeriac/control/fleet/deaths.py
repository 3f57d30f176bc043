"""The recent deaths of workers and of their pool processes.

Three records show them. The task history has those that interrupted a task, on any host. On this host, `celeriac up`
knows how each of its processes last ended, and a worker that ends without a shutdown leaves its heartbeat file.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

import msgspec
from msgspec.structs import replace

from celeriac.control.explaining.repeats import describe_interruption
from celeriac.control.fleet.processes import ProcessState
from celeriac.control.history import History
from celeriac.message.user_data import Public
from celeriac.observe.heartbeat import BEAT_EVERY_S
from celeriac.records import RunEvent, RunFilter, RunRecord, without_blocked_starts
from celeriac_probe.heartbeats import Heartbeat

RECENT_S = 3600.0
_MAX_RUNS = 200
_LOST_LEASE = "it was killed, froze or lost its connection, and the broker delivered its tasks again"


class InterruptedCall(msgspec.Struct, frozen=True):
    """A call that a process was running when it died."""

    id: Public[str]
    task: Public[str | None]


class Death(msgspec.Struct, frozen=True, kw_only=True):
    """The unplanned end of a worker, or of one of its pool processes.

    Attributes:
        after, at: It happened between these times, in epoch seconds.
        is_pool_process: Only one pool process died, and the worker kept running.
        calls: The recorded calls that it has interrupted.
    """

    worker: Public[str]
    after: float
    at: float
    cause: Public[str]
    is_pool_process: bool = False
    calls: tuple[InterruptedCall, ...] = ()


def read_recorded_deaths(history: History, now: float) -> list[Death]:
    """Return the deaths that the most recently interrupted tasks show.

    Raises:
        RecordsError: If the records are unavailable.
    """
    if not history.is_recording_enabled:
        return []
    records = history.search(RunFilter(was_interrupted=True, seen_after=now - RECENT_S), _MAX_RUNS).runs
    return [death for record in records for death in _deaths_during(record)]


def find_local_deaths(
    processes: Iterable[ProcessState], heartbeats: Sequence[Heartbeat], now: float
) -> list[Death]:
    """Return the last death of each worker on this host. Those whose exit status is known come first."""
    beats = {beat.name.partition("@")[0]: beat for beat in sorted(heartbeats, key=lambda beat: beat.alive)}
    deaths = []
    for process in processes:
        if process.kind == "worker" and process.died_at and process.death:
            name = beats[process.name].name if process.name in beats else process.name
            deaths.append(Death(worker=name, after=process.died_at, at=process.died_at, cause=process.death))
    for beat in heartbeats:
        # The time of a heartbeat from before a reboot is unknown, and may seem to be now.
        if not beat.alive and beat.beat_age_s:
            last_at = now - beat.beat_age_s
            cause = "it ended without a shutdown, as after a kill or a crash"
            at = min(last_at + 2 * BEAT_EVERY_S, now)
            deaths.append(Death(worker=beat.name, after=last_at, at=at, cause=cause))
    return deaths


def merge_deaths(deaths: Iterable[Death], now: float) -> list[Death]:
    """Return each recent death once, newest first. Of several reports of one death, the first gives its cause."""
    merged: list[Death] = []
    for death in deaths:
        for index, known in enumerate(merged):
            if _is_same(known, death):
                after, at = max(known.after, death.after), min(known.at, death.at)
                merged[index] = replace(known, after=after, at=at, calls=known.calls + death.calls)
                break
        else:
            merged.append(death)
    return sorted((death for death in merged if death.at > now - RECENT_S), key=lambda death: -death.at)


def _is_same(one: Death, other: Death) -> bool:
    if one.is_pool_process or other.is_pool_process:
        return False
    return one.worker == other.worker and one.after <= other.at and other.after <= one.at


def _deaths_during(record: RunRecord) -> Iterator[Death]:
    calls = (InterruptedCall(record.run.task_id, record.run.description.task),)
    start = None
    crashes = 0
    for event in without_blocked_starts(record.run.history):
        if event.state == "running":
            start = event
        elif event.state == "received" and not event.is_draining_marker:
            earlier_crashes = crashes
            crashes = event.detail.crashes if event.detail else 0
            if start and start.worker and crashes > earlier_crashes:
                yield Death(worker=start.worker, after=start.at, at=event.at, cause=_LOST_LEASE, calls=calls)
            start = None
        elif event.state not in ("sent", "received"):
            if start and event.worker and (cause := _describe_crash(record, event)):
                yield Death(
                    worker=event.worker,
                    after=event.at,
                    at=event.at,
                    cause=cause,
                    is_pool_process=True,
                    calls=calls,
                )
            start = None


def _describe_crash(record: RunRecord, end: RunEvent) -> str | None:
    """Return how the process of an attempt died, if that is what ended it."""
    kind, cause = describe_interruption(end) or (None, None)
    if kind == "crash":
        return cause
    error = record.run.mishap
    if end.state in ("failed", "dead") and error and error.exception_name == "WorkerLostError":
        return "its process died, and the task was not started again"
    return None
