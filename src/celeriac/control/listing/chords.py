"""Finding chords that cannot finish because some of their header tasks were lost."""

import time
from collections.abc import Iterator

import msgspec
lazy from celery import Celery

from celeriac.backends.chord_manifests import ChordManifest
from celeriac.backends.chords import ChordBackend
from celeriac.control.broker import open_searchable_admin
from celeriac.control.explaining.verdict import Command, VerdictText
from celeriac.deadletters.lost_parts import (
    TaskLocator,
    describe_lost_header_tasks,
    has_ended,
    missing_header_tasks,
    read_unfinished_chord,
)
from celeriac.errors import BrokerError, SecurityError
from celeriac.plan import Plan
from celeriac.units import format_duration

#: The maximum number of unfinished chords that one search reads.
_MAX_CHORDS_READ = 2000
#: Nothing can end a forgotten chord, so it is reported only for this long.
_FORGOTTEN_REPORTED_S = 3 * 86_400.0


class LostChord(msgspec.Struct, frozen=True, kw_only=True):
    """A chord that cannot finish, because its missing header tasks are in no queue and on no worker.

    Attributes:
        task: The name of the chord's body.
        task_id: The id of the chord's body.
        lost: The ids of the lost header tasks.
        sentence: A description of the lost tasks for display.
        sent_at: When the chord was sent, in epoch seconds.
    """

    group_id: str
    task: str
    task_id: str
    lost: tuple[str, ...]
    sentence: str
    sent_at: float


def find_chords_with_lost_tasks(plan: Plan, app: Celery, at_most: int = 10) -> list[LostChord]:
    """Return the chords that have lost header tasks and are older than the plan's `lost_after`.

    Raises:
        BrokerError: If the broker is unreachable or not searchable.
        ResultsError: If the result backend is unavailable.
    """
    found: list[LostChord] = []
    before = time.time() - plan.letters.lost_after.total_seconds()
    old = [chord for chord in _iter_unfinished_chords(app) if chord.sent_at < before]
    if not old:
        return found
    with open_searchable_admin(plan) as admin:
        locator = TaskLocator(app, admin, old)
        for chord in old:
            lost = _lost_chord_if_header_tasks_missing(app, locator, chord)
            if lost is not None:
                found.append(lost)
            if len(found) >= at_most:
                break
    return found


def find_forgotten_chords(plan: Plan, app: Celery, at_most: int = 10) -> list[str]:
    """Return the group ids of the chords whose tasks have reported to a result backend that does not know the chord.

    A sender stores a chord's size just before its last task, so a chord counts only after `lost_after`.
    """
    if not isinstance(app.backend, ChordBackend):
        return []
    idle_s = plan.letters.lost_after.total_seconds()
    return list(app.backend.chords.list_unsized_chords(idle_s, idle_s + _FORGOTTEN_REPORTED_S, at_most))


def find_unfinished_chord(app: Celery, name: str) -> ChordManifest | None:
    """Return the unfinished chord whose group, body or header task has the id `name`."""
    return next(
        (chord for chord in _iter_unfinished_chords(app, name) if _chord_contains_id(chord, name)), None
    )


def find_lost_chord(plan: Plan, app: Celery, name: str) -> LostChord | None:
    """Return the chord with lost header tasks whose group, body or header task has the id `name`.

    Return None if there is no such chord, or if the broker cannot be searched.
    """
    chord = find_unfinished_chord(app, name)
    if chord is None:
        return None
    try:
        with open_searchable_admin(plan) as admin:
            return _lost_chord_if_header_tasks_missing(app, TaskLocator(app, admin, [chord]), chord)
    except BrokerError:
        return None


def explain_lost_chord(plan: Plan, app: Celery, name: str) -> VerdictText | None:
    """Explain an id that belongs to a chord with lost header tasks. Return None for any other id."""
    chord = find_lost_chord(plan, app, name)
    if chord is None:
        return None
    subjects = {chord.task_id: "It waits for a chord", chord.group_id: "It is a chord"}
    subject = subjects.get(
        name,
        "This task was lost, and a chord is waiting for it" if name in chord.lost else "A chord waits for it",
    )
    after = format_duration(plan.letters.lost_after)
    return (
        "lost-sight",
        f"{subject}: {chord.sentence}. Its body, {chord.task}, becomes a dead letter if this lasts for {after}.",
        Command("keep a recorder running, which looks for such chords: celeriac recorder"),
    )


def _iter_unfinished_chords(app: Celery, name: str | None = None) -> Iterator[ChordManifest]:
    """Yield the unfinished chords that this process can read, starting with the one whose group id is `name`."""
    if not isinstance(app.backend, ChordBackend):
        return
    for group_id in _iter_group_ids(app.backend, name):
        try:
            chord = read_unfinished_chord(app, group_id)
        except SecurityError:
            continue
        if chord is not None:
            yield chord


def _iter_group_ids(backend: ChordBackend, name: str | None) -> Iterator[str]:
    if name is not None and backend.chords.read_progress(name) is not None:
        yield name
    yield from backend.chords.list_open_chords(_MAX_CHORDS_READ)


def _chord_contains_id(chord: ChordManifest, name: str) -> bool:
    return name in (chord.group_id, chord.body.id) or any(name in ids for ids in chord.parts)


def _lost_chord_if_header_tasks_missing(
    app: Celery, locator: TaskLocator, chord: ChordManifest
) -> LostChord | None:
    if locator.is_queued(chord):
        return None
    missing = missing_header_tasks(app.backend, chord)
    if locator.any_awaited_task_exists(chord, missing) or has_ended(app.backend, chord):
        return None
    return LostChord(
        group_id=chord.group_id,
        task=chord.body.task,
        task_id=chord.body.id or "",
        lost=tuple(part.ids[0] for part in missing),
        sentence=describe_lost_header_tasks(chord, missing),
        sent_at=chord.sent_at,
    )
