"""Decides which values of a task's stream survive a run, and which ones a later run must not write again.

Each value has a serial number. A checkpoint keeps the values of its step, and those that the code around the step has
written so far. A later run withdraws all others. The code around the steps runs again, so the checkpoint also counts
its values by *place*, which is a scope together with the step that precedes the value there. The later run skips as
many in each place. Unlike a single position, that also works for steps that write at the same time.
"""

import threading
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from contextvars import ContextVar
from itertools import count, pairwise, takewhile
from typing import TYPE_CHECKING

import msgspec
from msgspec.structs import replace

from celeriac.steps.journals.claimed_journal import ClaimedJournal
from celeriac.steps.journals.documents import Entry, Output, Ranges

if TYPE_CHECKING:
    from celeriac.steps.runs.scopes import Scope

_LAST_SERIAL = 2**62
#: For one run, the latest step that the current coroutine or thread has begun in each of its scopes.
_LATEST: ContextVar[tuple[object, dict[str, str]] | None] = ContextVar("celeriac-latest-steps", default=None)


class _Place(msgspec.Struct):
    scopes: Sequence[Scope] = ()
    written: int = 0
    kept: int = 0
    #: The serial numbers that no finished step or item has kept yet.
    pending: list[int] = msgspec.field(default_factory=list)


class OutputLedger:
    """The values that one run has written. It makes no request, and is thread-safe.

    Attributes:
        serial: The number of the latest value.
        inherited: The values of earlier runs that the journal keeps.
        is_tracked: False if a worker of 0.3 has used the journal. Nothing is then skipped or withdrawn.
    """

    def __init__(self) -> None:
        self.serial, self.is_tracked = 0, True
        self.inherited: Ranges = ()
        self._places: defaultdict[str, _Place] = defaultdict(_Place)
        self._withdrawn: list[tuple[int, int]] = []
        self._lock, self._identity = threading.Lock(), object()

    def load(self, journal: ClaimedJournal) -> None:
        """Continue from the checkpoints of a journal that has just been claimed."""
        self.is_tracked = journal.head.tracks_output
        entries = (*journal.settled_entries(), *journal.open_entries()) if self.is_tracked else ()
        outputs = [entry.output for entry in entries if entry.output]
        with self._lock:
            self.inherited = merge_ranges(
                pair for output in outputs for pair in (*output.kept, *output.failed)
            )
            self.serial = self.inherited[-1][1] if self.inherited else self.serial
            for name, kept in _highest_counts(outputs).items():
                self._places[name].kept = kept

    def abandoned(self, stored_serial: int | None) -> Ranges:
        """Return what earlier runs have written and the journal does not keep, given the stream's latest serial."""
        bounds = [(0, -1 if stored_serial is None else 0), *self.inherited]
        if stored_serial is None or stored_serial > bounds[-1][1]:
            bounds.append((_LAST_SERIAL, 0))
        return tuple((end + 1, start - 1) for (_, end), (start, _) in pairwise(bounds) if start > end + 1)

    def add(self, scopes: Sequence[Scope]) -> bool:
        """Number a value that is written in these scopes. Return False if it is already in the stream."""
        if not self.is_tracked:
            return True
        path = _path(scopes)
        with self._lock:
            place = self._places[f"{path}\t{self._latest_steps().get(path, '')}"]
            place.scopes, place.written = scopes, place.written + 1
            if place.written <= place.kept:
                return False
            self.serial += 1
            place.pending.append(self.serial)
            return True

    def take_withdrawn(self) -> Ranges:
        """Return the values of the attempts that have been replaced since the last call."""
        with self._lock:
            withdrawn, self._withdrawn = self._withdrawn, []
        return merge_ranges(withdrawn)

    def reach(self, scope: Scope) -> None:
        """Begin a new place, because the caller has come to a step."""
        path = _path(_chain(scope.parent))
        latest = {outer: name for outer, name in self._latest_steps().items() if path.startswith(outer)}
        _LATEST.set((self._identity, latest | {path: scope.name}))

    def restart(self, scope: Scope, journal: ClaimedJournal) -> None:
        """Withdraw what the failed attempts at a step have written, because its work is about to begin."""
        if not self.serial:
            return
        path = _path(_chain(scope))
        failures = takewhile(bool, (journal.find(f"{scope.name}\t{attempt}") for attempt in count(1)))
        with self._lock:
            for failure in failures:
                self._withdrawn += failure.output.failed if failure and failure.output else ()
            for name, place in self._places.items():
                if name.startswith(path):
                    self._withdrawn += _ranges(place.pending)
                    place.written, place.pending = 0, []

    def attach(self, entry: Entry, scope: Scope, *, is_failure: bool = False) -> Entry:
        """Return an unfinished entry or a failure, with the values that precede it. It may never be stored."""
        if not self.serial:
            return entry
        with self._lock:
            own, around, counts = self._collect(scope)
            earlier = Output() if is_failure else entry.output or Output()
            kept = merge_ranges((*earlier.kept, *_pending_in(around)))
            output = Output(kept, earlier.counts | counts, _pending_in(own) if is_failure else ())
        return replace(entry, output=None if output == Output() else output)

    def commit(
        self, entry: Entry, scope: Scope, journal: ClaimedJournal, drop: Callable[[Entry], bool]
    ) -> Entry:
        """Return the entry for a finished step or item, with its values and those of the entries that it drops."""
        if not self.serial:
            return entry
        path, merged = _path(_chain(scope)), (entry, *filter(drop, journal.open_entries()))
        outputs = [other.output for other in merged if other.output]
        with self._lock:
            own, around, counts = self._collect(scope)
            kept = [pair for output in outputs for pair in (*output.kept, *output.failed)]
            kept += _pending_in(own + around)
            highest = _highest_counts([*outputs, Output(counts=counts)])
            outside = {name: number for name, number in highest.items() if not name.startswith(path)}
            for place in around:
                place.kept, place.pending = place.written, []
            for name in [name for name in self._places if name.startswith(path)]:
                del self._places[name]
        return replace(entry, output=Output(merge_ranges(kept), outside) if kept else None)

    def _collect(self, scope: Scope) -> tuple[list[_Place], list[_Place], dict[str, int]]:
        """Return the places with pending values in a scope, those around it, and the counts of the latter."""
        chain = _chain(scope)
        path, own, around = _path(chain), [], {}
        for name, place in self._places.items():
            if place.pending and name.startswith(path):
                own.append(place)
            elif place.pending and all(
                other in chain or (other.has_ended and not other.has_raised) for other in place.scopes
            ):
                around[name] = place
        return own, list(around.values()), {name: place.written for name, place in around.items()}

    def _latest_steps(self) -> dict[str, str]:
        latest = _LATEST.get()
        return latest[1] if latest and latest[0] is self._identity else {}


def _chain(scope: Scope | None) -> list[Scope]:
    return [] if scope is None else [scope, *_chain(scope.parent)]


def _path(scopes: Sequence[Scope]) -> str:
    """Return a text that is the same in every run, and with which the paths of all inner scopes start."""
    return "".join(f"{scope.name if scope.kind == 'step' else scope.prefix}\n" for scope in reversed(scopes))


def _highest_counts(outputs: Iterable[Output]) -> dict[str, int]:
    return dict(sorted(pair for output in outputs for pair in output.counts.items()))


def _pending_in(places: Iterable[_Place]) -> Ranges:
    return _ranges(serial for place in places for serial in place.pending)


def _ranges(serials: Iterable[int]) -> Ranges:
    return merge_ranges((serial, serial) for serial in serials)


def merge_ranges(ranges: Iterable[tuple[int, int]]) -> Ranges:
    """Sort ranges, and join those that overlap or touch."""
    merged: list[tuple[int, int]] = []
    for first, last in sorted(ranges):
        if merged and first <= merged[-1][1] + 1:
            merged[-1] = merged[-1][0], max(merged[-1][1], last)
        else:
            merged.append((first, last))
    return tuple(merged)
