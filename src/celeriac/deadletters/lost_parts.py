"""Detecting chords whose header tasks were lost.

A header task notifies its chord however it ends. It can also disappear, if its queue is emptied by other tools, the
broker loses it, or a worker crashes after acknowledging it early. The recorder completes such a chord from stored
results if it can. Otherwise it fails the chord and turns the body into a dead letter.
"""

import re
import socket
import threading
import time
from collections.abc import Sequence
from contextlib import closing
from typing import Any, NamedTuple

from celery import states
from celery.exceptions import ChordError
lazy from celery import Celery

from celeriac.backends.chord_manifests import ChordManifest, decode_manifest
from celeriac.backends.chords import (
    ChordBackend,
    FinishedHeaderTask,
    HeaderTaskOutcome,
    compute_dedup_keys_for_body,
)
from celeriac.backends.order import NO_ATTEMPT
from celeriac.deadletters.gaps import INCOMPLETE, missing_result_placeholder
from celeriac.deadletters.publisher import dead_letter_queue
from celeriac.errors import TaskError
from celeriac.events import emit
from celeriac.flow import flow_of
from celeriac.internals.python import cached_property
from celeriac.message import TaskMessage
from celeriac.pending import UnsupportedOperation
from celeriac.plan import Plan
from celeriac.system.clock import SYSTEM, Clock
from celeriac.transports.admin import BrokerAdmin
from celeriac.transports.generic import inspection_unsupported_error
from celeriac.transports.registry import open_admin
from celeriac.transports.settings import BrokerSettings

#: The number of checks in each `lost_after` period.
_CHECKS_PER_PERIOD = 5
#: How long to wait for the workers to list their tasks.
_REPLY_TIMEOUT_S = 1.5
_MAX_CHORDS_PER_CHECK, _MAX_LISTED_IDS = 100, 10
#: The end of a UUID. A pattern that starts with a fixed character is found much faster.
_UUID_END = re.compile(rb"-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{12}")


class MissingHeaderTask(NamedTuple):
    """A header entry whose result has not arrived.

    Attributes:
        place: Its position in the header.
        ids: The id of its last task, followed by those of the earlier tasks in its chain.
    """

    place: int
    ids: tuple[str, ...]


class _ChordProgress(NamedTuple):
    """A chord's result count, when it last changed, and whether its tasks already seemed lost in the last check."""

    arrived: int
    since: float
    is_suspect: bool = False


class LostChordMonitor:
    """Finds and ends chords that are waiting for lost tasks. It requires a searchable broker."""

    def __init__(self, app: Celery, plan: Plan, clock: Clock = SYSTEM) -> None:
        self._app, self._plan, self._clock = app, plan, clock
        self._after_s = plan.letters.lost_after.total_seconds()
        self._progress: dict[str, _ChordProgress] = {}
        self._stopping = threading.Event()

    def run(self) -> None:
        """Check periodically until `stop` is called, or until the broker turns out not to be searchable."""
        while not self._stopping.wait(self._after_s / _CHECKS_PER_PERIOD):
            try:
                self.complete_or_fail_stalled_chords()
            except UnsupportedOperation:
                return
            except Exception as error:  # Each store has its own exception classes. The next check retries.
                emit("deadletters", "chords.unseen", error=error)

    def stop(self) -> None:
        """Make `run` return after the current check. Safe to call from another thread."""
        self._stopping.set()

    def complete_or_fail_stalled_chords(self) -> None:
        """Check once, and end the chords whose tasks have been missing for long enough.

        Raises:
            BrokerError: If the broker is unavailable or not searchable.
            ResultsError: If the result backend is unavailable.
        """
        backend: Any = self._app.backend
        if not isinstance(backend, ChordBackend):
            return
        now, before = self._clock.steady(), self._progress
        self._progress = {
            group_id: before[group_id]
            if group_id in before and before[group_id].arrived == count.arrived
            else _ChordProgress(count.arrived, now)
            for group_id, count in backend.chords.list_open_chords().items()
        }
        stalled = [
            group_id for group_id, progress in self._progress.items() if now - progress.since >= self._after_s
        ]
        if stalled:
            stalled.sort(key=lambda group_id: self._progress[group_id].since)
            found = (
                read_unfinished_chord(self._app, group_id) for group_id in stalled[:_MAX_CHORDS_PER_CHECK]
            )
            chords = [chord for chord in found if chord is not None]
            with closing(open_broker_admin(self._plan)) as admin:
                locator = TaskLocator(self._app, admin, chords)
                for chord in chords:
                    self._complete_or_fail_stalled_chord(backend, locator, chord)

    def _complete_or_fail_stalled_chord(
        self, backend: ChordBackend, locator: TaskLocator, chord: ChordManifest
    ) -> None:
        group_id = chord.group_id
        if has_ended(backend, chord):
            return
        missing = missing_header_tasks(backend, chord)
        if _complete_chord_from_stored_results(backend, locator, chord, missing):
            return
        progress = self._progress[group_id]
        if locator.any_awaited_task_exists(chord, missing):
            self._progress[group_id] = _ChordProgress(progress.arrived, self._clock.steady())
        elif not progress.is_suspect:
            # A task can be missed while it moves between places, so require a second check.
            self._progress[group_id] = progress._replace(is_suspect=True)
        elif not has_ended(backend, chord):
            self._fail_lost_chord(backend, chord, missing)

    def _fail_lost_chord(
        self, backend: ChordBackend, chord: ChordManifest, missing: list[MissingHeaderTask]
    ) -> None:
        summary = describe_lost_header_tasks(chord, missing)
        # Publish first. After a crash here, the chord is still open and the same letter is published again.
        self._dead_letter_chord_body(backend, chord, missing, summary)
        lost = TaskError(
            "TASK-003", "the task was lost: no queue and no worker has it, and it left no result."
        )
        for task_id in {task_id for part in missing for task_id in part.ids}:
            if backend.get_state(task_id) not in states.READY_STATES:
                backend.store_result(task_id, lost, states.FAILURE)
        backend.fail_chord(chord.group_id, chord.body, ChordError(summary))

    def _dead_letter_chord_body(
        self, backend: ChordBackend, chord: ChordManifest, missing: list[MissingHeaderTask], summary: str
    ) -> None:
        """Publish the body as a dead letter, with a placeholder for each missing result."""
        app: Any = self._app
        backend.mark_shared(chord.group_id)
        returned = {part.task_id: part for part in backend.chords.read_finished_header_tasks(chord.group_id)}
        ids = dict.fromkeys([*(part[0] for part in chord.parts), *returned])
        values = [
            FinishedHeaderTask(task_id, failed=False, value=returned[task_id].value)
            if task_id in returned and not returned[task_id].failed
            else FinishedHeaderTask(task_id, failed=False, value=missing_result_placeholder(task_id))
            for task_id in ids
        ]
        body, first = compute_dedup_keys_for_body(chord.body, chord.group_id)
        letters = dead_letter_queue(app, self._plan.letters.queue)
        for key, task in first:
            queue = app.amqp.router.route(dict(task.options), task.task, task.args, task.kwargs)["queue"]
            failure = {
                "reason": INCOMPLETE,
                "queue": queue.name,
                "attempts": 0,
                "host": socket.gethostname(),
                "died_at": time.time(),
                "exception": "celery.exceptions.ChordError",
                "message": summary,
            }
            message = TaskMessage(headers=dict(task.options.get("headers") or {}))
            message.chord_key, message.death = key, failure
            task.set(headers=message.headers, queue=letters)
        body.delay(backend.join_part_values(chord.group_id, values))


def open_broker_admin(plan: Plan) -> BrokerAdmin:
    """Return the admin of the plan's broker.

    Raises:
        UnsupportedOperation: If the broker is not searchable.
    """
    settings = BrokerSettings.from_plan(plan)
    if not settings.capabilities.has_view:
        raise inspection_unsupported_error(plan.broker)
    return open_admin(settings)


def read_unfinished_chord(app: Any, group_id: str) -> ChordManifest | None:
    """Return an unfinished chord, or None if it has ended, is another deployment's, or was not recorded."""
    encoded_manifest = app.backend.chords.read_stored_body_and_header_ids(group_id)
    if encoded_manifest is None:
        return None
    chord = decode_manifest(app, group_id, encoded_manifest)
    return None if chord.is_foreign else chord


def has_ended(backend: ChordBackend, chord: ChordManifest) -> bool:
    """Return whether a chord has ended since it was read. It can do so during the search of a long backlog."""
    return backend.chords.read_stored_body_and_header_ids(chord.group_id) is None


def missing_header_tasks(backend: ChordBackend, chord: ChordManifest) -> list[MissingHeaderTask]:
    """Return the header entries whose results have not arrived."""
    arrived = {part.task_id for part in backend.chords.read_finished_header_tasks(chord.group_id)}
    return [MissingHeaderTask(place, ids) for place, ids in enumerate(chord.parts) if ids[0] not in arrived]


class TaskLocator:
    """Searches for the tasks of some chords in the broker, in flow control and on the workers.

    The broker is read once for all of the chords, and the workers are asked once.
    """

    def __init__(self, app: Celery, admin: BrokerAdmin, chords: Sequence[ChordManifest]) -> None:
        self._app, self._admin, self._chords = app, admin, chords

    @cached_property
    def _ids_in_broker(self) -> set[str]:
        """The group ids that some message mentions, and the ids of the header's earlier tasks that have a message."""
        # An encrypted or compressed message hides its chain, so the earlier tasks are recognized by their ids.
        earlier = {task_id for chord in self._chords for ids in chord.parts for task_id in ids[1:]}
        unseen = {chord.group_id for chord in self._chords}
        by_uuid_end: dict[bytes | None, list[str]] = {None: []}
        for group_id in unseen:
            end = _UUID_END.search(group_id.encode())
            by_uuid_end.setdefault(end[0] if end else None, []).append(group_id)
        found: set[str] = set()
        # The server can search for a single id by itself.
        for message in self._admin.iter_messages(min(unseen) if len(unseen) == 1 and not earlier else ""):
            text = message.envelope + message.body
            candidates = (
                name for end in (None, *_UUID_END.findall(text)) for name in by_uuid_end.get(end, ())
            )
            mentioned = {name for name in candidates if name == message.group or name.encode() in text}
            found |= mentioned | ({message.task_id} & earlier)
            unseen -= mentioned
            if not unseen:
                break
        return found

    def is_queued(self, chord: ChordManifest) -> bool:
        """Return whether a message in the broker refers to the chord."""
        return chord.group_id in self._ids_in_broker

    @cached_property
    def _task_ids_held_by_workers(self) -> set[str]:
        inspect = self._app.control.inspect(timeout=_REPLY_TIMEOUT_S)
        replies = [*(inspect.active() or {}).values(), *(inspect.reserved() or {}).values()]
        return {task["id"] for tasks in replies for task in tasks}

    def any_awaited_task_exists(self, chord: ChordManifest, missing: Sequence[MissingHeaderTask]) -> bool:
        """Return whether any task that the chord is waiting for still exists."""
        if chord.may_be_unsent and len(missing) == len(chord.parts):
            # The tasks are in the outbox or were rolled back. Either way, nothing was lost.
            return True
        if self.is_queued(chord) or any(self._ids_in_broker.intersection(part.ids) for part in missing):
            return True
        flow = flow_of(self._app)
        if flow is not None and any(
            flow.is_task_blocked(task_id) for part in missing for task_id in part.ids
        ):
            return True
        return any(task_id in self._task_ids_held_by_workers for part in missing for task_id in part.ids)


def describe_lost_header_tasks(chord: ChordManifest, missing: Sequence[MissingHeaderTask]) -> str:
    """Describe a chord's lost header tasks."""
    listed = ", ".join(part.ids[0] for part in missing[:_MAX_LISTED_IDS])
    others = f" and {len(missing) - _MAX_LISTED_IDS} others" if len(missing) > _MAX_LISTED_IDS else ""
    which = f": {listed}{others}" if listed else ""
    return f"{len(missing) or 'some'} of {len(chord.parts)} parts of the chord were lost{which}"


def _complete_chord_from_stored_results(
    backend: ChordBackend, locator: TaskLocator, chord: ChordManifest, missing: list[MissingHeaderTask]
) -> bool:
    """Complete a chord from stored results. Return False if any are missing."""
    ended = {}
    for task in missing:
        ended[task] = backend.get_task_meta(task.ids[0], cache=False)
        if ended[task]["status"] not in states.READY_STATES:
            return False
    # A task can have a failure from before a replay, when it was skipped, and still be waiting to run.
    has_failure = any(meta["status"] in states.PROPAGATE_STATES for meta in ended.values())
    if has_failure and locator.any_awaited_task_exists(chord, missing):
        return False
    for (place, ids), meta in ended.items():
        state, value = meta["status"], meta["result"]
        part = HeaderTaskOutcome(
            group_id=chord.group_id,
            task_id=ids[0],
            position=place,
            failed=state in states.PROPAGATE_STATES,
            payload=backend.encode_part_outcome(ids[0], state, backend.encode_result(value, state)),
            run=NO_ATTEMPT,
        )
        backend.record_part_and_finish_chord(part, chord.body)
    if not missing and _chord_has_all_results(backend, chord):
        backend.end_chord(chord.group_id, chord.body)
        return True
    return bool(missing)


def _chord_has_all_results(backend: ChordBackend, chord: ChordManifest) -> bool:
    count = backend.chords.read_progress(chord.group_id)
    return count is not None and count.arrived >= count.size
