"""Finding chords whose body cannot run because a header task is a dead letter."""

import time
from collections import Counter
from contextlib import closing, suppress
from typing import Any

import msgspec
lazy from celery import Celery

from celeriac.deadletters import UnreadableTaskCall, decode_call
from celeriac.records import DeadLetterStore, Letter
from celeriac.records.database import has_current_schema
from celeriac.runtime import System

_MAX_LETTERS, _MAX_BYTES = 400, 8 * 2**20


class ChordWithDeadParts(msgspec.Struct, frozen=True, kw_only=True):
    """A chord that continues once these dead letters have been replayed successfully.

    Attributes:
        task: The name of the chord's body.
        letters: The unresolved dead letters of its header tasks, newest first.
    """

    group_id: str
    task: str
    letters: list[Letter]


def find_chords_with_dead_parts(system: System) -> list[ChordWithDeadParts]:
    """Return the chords of the newest unresolved dead letters, unless the result backend has forgotten them.

    Raises:
        RecordsError: If the records are unavailable.
    """
    plan = system.plan
    if not has_current_schema(plan.state, plan.folder):
        return []
    with closing(DeadLetterStore(plan.state, plan.folder)) as records:
        parts = records.find_chord_parts(_MAX_LETTERS, _MAX_BYTES)
    if not parts:
        return []
    app = system.app
    keep_s = getattr(app.backend, "keep_chords_s", None)
    chords: dict[str, ChordWithDeadParts] = {}
    for letter in parts:
        if (keep_s is None or time.time() - letter.died_at < keep_s) and (found := _chord_of(letter, app)):
            group_id, task = found
            chord = chords.setdefault(group_id, ChordWithDeadParts(group_id=group_id, task=task, letters=[]))
            chord.letters.append(letter)
    return list(chords.values())


def count_chords_with_dead_parts(system: System) -> Counter[str]:
    """Count the chords that `find_chords_with_dead_parts` returns, by the task of their body."""
    return Counter(chord.task for chord in find_chords_with_dead_parts(system))


def _chord_of(letter: Letter, app: Celery) -> tuple[str, str] | None:
    """Return the group id and the body's name of the chord whose header contains a dead letter."""
    # A message can have any shape.
    with suppress(UnreadableTaskCall, AttributeError, LookupError, TypeError):
        embed = decode_call(letter, app).embed
        if letter.group_id and embed.get("chord"):
            return letter.group_id, _first_task_name(embed["chord"])
        # Celery stores the rest of a chain in reverse order.
        last = embed["chain"][0]["options"]
        return str(last["group_id"]), _first_task_name(last["chord"])
    return None


def _first_task_name(signature: Any) -> str:
    steps = signature["kwargs"].get("tasks") if signature.get("subtask_type") else None
    return _first_task_name(steps[0]) if steps else str(signature["task"])
