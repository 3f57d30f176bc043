"""Moves the position and the pause of each schedule that the plan, the app or Django declares to another store.

A move pauses the schedule in the old store, so that the old beat stops. A marker tells that pause from an operator's,
and keeps what it has replaced. A move can therefore be repeated after an interruption, or be made in reverse.
"""

import time
from collections.abc import Callable, Iterator
from hashlib import sha256
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from celeriac.coordination import ABSENT, Coordination
from celeriac.schedule.ledger import LedgerEntry, ScheduleLedger, ScheduleState


class _Transfer(NamedTuple):
    """An entry of the old store, and what is to be written to the new one."""

    old: LedgerEntry
    new: LedgerEntry


class SchedulePositions:
    """The positions of one project's declared schedules in one store."""

    def __init__(self, store: Coordination, project: str) -> None:
        self._store = store
        self._ledger = ScheduleLedger(store, project)

    def count_unmoved_pauses(self, target: SchedulePositions | None, was_moved: Callable[[], bool]) -> int:
        """Count the schedules that `move_to` would pause in `target`. None is an empty store."""
        return sum(_is_paused(transfer.new.entry) for transfer in self._transfers(target, was_moved))

    def move_to(self, target: SchedulePositions, was_moved: Callable[[], bool]) -> list[str]:
        """Move the schedules, and return their names. One that a beat of `target` has begun gets only its pause.

        Args:
            target: The new store.
            was_moved: Returns whether the store has been moved before. Earlier releases did not mark their pauses.
        """
        moved = []
        has_conflict = True
        while has_conflict:
            has_conflict = False
            for old, new in self._transfers(target, was_moved):
                if self._apply(old, new, target):
                    moved.append(old.name)
                else:
                    has_conflict = True
        return moved

    def _apply(self, old: LedgerEntry, new: LedgerEntry, target: SchedulePositions) -> bool:
        # A paused schedule sends nothing, so it is copied first. Any other is stopped first, with a conditional write,
        # so that an occurrence that is being sent now is included.
        if _is_paused(new.entry):
            return target._ledger.write(new, new.entry) is not None and self._stop(old, new.entry)
        return self._stop(old, new.entry) and target._ledger.write(new, new.entry) is not None

    def _transfers(
        self, target: SchedulePositions | None, was_moved: Callable[[], bool]
    ) -> Iterator[_Transfer]:
        for name in self._ledger.all_names():
            if (old := self._ledger.read(name)) is None:
                continue
            before_move = self._state_before_move(old)
            state = before_move or old.entry
            if target is None or (new := target._ledger.read(name)) is None:
                yield _Transfer(old, LedgerEntry(name, state, ABSENT))
            elif target._state_before_move(new) is not None:
                yield _Transfer(old, replace(new, entry=state))
            elif before_move is None and _is_paused(state) and not was_moved():
                paused = replace(new.entry, paused_at=state.paused_at, paused_until=state.paused_until)
                yield _Transfer(old, replace(new, entry=paused))

    def _stop(self, page: LedgerEntry, state: ScheduleState) -> bool:
        stopped = replace(page.entry, paused_at=time.time(), paused_until=None)
        pause = msgspec.json.encode([state.paused_at, state.paused_until])
        self._store.compare_and_swap(_marker_key(page.name, stopped), ABSENT, pause)
        return self._ledger.write(page, stopped) is not None

    def _state_before_move(self, page: LedgerEntry) -> ScheduleState | None:
        """Return a schedule's state without the pause of a move, or None if no move has stopped it."""
        if page.entry.paused_at is None:
            return None
        marker = self._store.load_document(_marker_key(page.name, page.entry))
        if marker is None:
            return None
        paused_at, paused_until = msgspec.json.decode(marker.value)
        return replace(page.entry, paused_at=paused_at, paused_until=paused_until)


def _is_paused(state: ScheduleState) -> bool:
    return state.paused_at is not None and (state.paused_until is None or state.paused_until > time.time())


def _marker_key(name: str, state: ScheduleState) -> str:
    return f"moved:{sha256(repr((name, state.paused_at)).encode()).hexdigest()}"
