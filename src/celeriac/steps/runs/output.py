"""Decides which values of a task's stream survive a run, and which ones a later run must not write again.

Each value has a serial number. A checkpoint keeps the values of its step, and those that the code around the step has
written so far. A later run withdraws all others. The code around the steps runs again, so the checkpoint also counts
its values by *place*, which is a scope together with the step that precedes the value there. The later run skips as
many in each place. Unlike a single position, that also works for steps that write at the same time.

A digest shows whether the skipped values are the stored ones. If not, the stream keeps the earlier values, and the same
code must not add to them: its values would continue another answer.
"""

import threading
import zlib
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from contextvars import ContextVar
from itertools import count, pairwise, takewhile
from typing import TYPE_CHECKING

import msgspec
from msgspec.structs import replace

from celeriac.steps.digests import comparable, short_digest
from celeriac.steps.journals.documents import Entry, Output, Ranges
from celeriac.steps.journals.owned_journal import OwnedJournal

if TYPE_CHECKING:
    from celeriac.steps.runs.scopes import Scope

_LAST_SERIAL = 2**62
#: For one run, the latest step that the current coroutine or thread has begun in each of its scopes.
_LATEST: ContextVar[tuple[object, dict[str, str]] | None] = ContextVar("celeriac-latest-steps", default=None)


class Splice(Exception):
    """A value would follow the values of an earlier run, which differ from those that have led to it."""


class _Place(msgspec.Struct):
    scopes: Sequence[Scope] = ()
    written: int = 0
    kept: int = 0
    #: Of the written and of the kept values. It is 0 if coroutines or threads may have written in any order.
    digest: int = 1
    kept_digest: int = 0
    #: Whether the values that have been skipped so far are not all the kept ones.
    is_different: bool = False
    #: The serial numbers that no finished step or item has kept yet.
    pending: list[int] = msgspec.field(default_factory=list)

    def count(self, value: object, *, is_main: bool) -> None:
        self.written += 1
        if not (is_main and self.digest):
            self.digest = 0
        else:
            text = value if type(value) is str else str(short_digest(comparable(value)))
            self.digest = zlib.crc32(text.encode(errors="surrogatepass"), self.digest) or 1
        if self.written <= self.kept:
            self.is_different = bool(self.digest and self.kept_digest) and self.digest != self.kept_digest


class WrittenValues:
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
        #: The release that has written the kept values of each place, if an earlier run has.
        self._releases: dict[str, int] = {}
        self._lock, self._identity = threading.Lock(), object()

    def load(self, journal: OwnedJournal) -> None:
        """Continue from the checkpoints of a journal that has just been taken over."""
        self.is_tracked = journal.head.tracks_output
        entries = (*journal.settled_entries(), *journal.open_entries()) if self.is_tracked else ()
        outputs = [entry.output for entry in entries if entry.output]
        with self._lock:
            self.inherited = merge_ranges(
                pair for output in outputs for pair in (*output.kept, *output.failed)
            )
            self.serial = self.inherited[-1][1] if self.inherited else self.serial
            for name, (kept, digest) in _highest_counts(outputs).items():
                self._places[name].kept, self._places[name].kept_digest = kept, digest
            self._releases = {
                name: entry.release for entry in entries if entry.output for name in entry.output.counts
            }

    def abandoned(self, stored_serial: int | None) -> Ranges:
        """Return what earlier runs have written and the journal does not keep, given the stream's latest serial."""
        bounds = [(0, -1 if stored_serial is None else 0), *self.inherited]
        if stored_serial is None or stored_serial > bounds[-1][1]:
            bounds.append((_LAST_SERIAL, 0))
        return tuple((end + 1, start - 1) for (_, end), (start, _) in pairwise(bounds) if start > end + 1)

    def add(self, scopes: Sequence[Scope], value: object, release: int, *, is_main: bool) -> bool:
        """Number a value that is written in these scopes. Return False if it is already in the stream.

        Args:
            is_main: Whether the task's own coroutine or thread has written it.

        Raises:
            Splice: If it would continue other values than those that this run has had.
        """
        if not self.is_tracked:
            return True
        path = _path(scopes)
        with self._lock:
            place = self._places[f"{path}\t{self._latest_steps().get(path, '')}"]
            if (
                is_main
                and place.written == place.kept
                and (place.is_different or self._differs(path, release))
            ):
                raise Splice
            place.scopes = scopes
            place.count(value, is_main=is_main)
            if place.written <= place.kept:
                return False
            self.serial += 1
            place.pending.append(self.serial)
            return True

    def _differs(self, path: str, release: int) -> bool:
        """Return whether the code of a scope has had other values. Another release may have reworded a message."""
        return any(
            place.is_different
            and name.startswith(f"{path}\t")
            and self._releases.get(name, release) == release
            for name, place in self._places.items()
        )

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

    def restart(self, scope: Scope, journal: OwnedJournal) -> None:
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
                    self._places[name] = _Place(kept=place.kept, kept_digest=place.kept_digest)

    def attach(self, entry: Entry, scope: Scope, *, is_failure: bool = False) -> Entry:
        """Return an unfinished entry or a failure, with the values that precede it. It may never be stored."""
        if not self.serial:
            return entry
        with self._lock:
            own, around, counted = self._collect(scope)
            earlier = Output() if is_failure else entry.output or Output()
            kept = merge_ranges((*earlier.kept, *_pending_in(around)))
            failed = _pending_in(own) if is_failure else ()
            output = Output(kept, earlier.counts | counted.counts, failed, earlier.digests | counted.digests)
        return replace(entry, output=None if output == Output() else output)

    def commit(
        self, entry: Entry, scope: Scope, journal: OwnedJournal, drop: Callable[[Entry], bool]
    ) -> Entry:
        """Return the entry for a finished step or item, with its values and those of the entries that it drops."""
        if not self.serial:
            return entry
        path, merged = _path(_chain(scope)), (entry, *filter(drop, journal.open_entries()))
        outputs = [other.output for other in merged if other.output]
        with self._lock:
            own, around, counted = self._collect(scope)
            kept = [pair for output in outputs for pair in (*output.kept, *output.failed)]
            kept += _pending_in(own + around)
            highest = _highest_counts([*outputs, counted])
            outside = [name for name in highest if not name.startswith(path)]
            counts = {name: highest[name][0] for name in outside}
            digests = {name: highest[name][1] for name in outside}
            for place in around:
                place.kept, place.kept_digest, place.pending = place.written, place.digest, []
            for name in [name for name in self._places if name.startswith(path)]:
                del self._places[name]
        return replace(entry, output=Output(merge_ranges(kept), counts, digests=digests) if kept else None)

    def _collect(self, scope: Scope) -> tuple[list[_Place], list[_Place], Output]:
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
        counts = {name: place.written for name, place in around.items()}
        digests = {name: place.digest for name, place in around.items()}
        return own, list(around.values()), Output(counts=counts, digests=digests)

    def _latest_steps(self) -> dict[str, str]:
        latest = _LATEST.get()
        return latest[1] if latest and latest[0] is self._identity else {}


def _chain(scope: Scope | None) -> list[Scope]:
    return [] if scope is None else [scope, *_chain(scope.parent)]


def _path(scopes: Sequence[Scope]) -> str:
    """Return a text that is the same in every run, and with which the paths of all inner scopes start."""
    return "".join(f"{scope.name if scope.kind == 'step' else scope.prefix}\n" for scope in reversed(scopes))


def _highest_counts(outputs: Iterable[Output]) -> dict[str, tuple[int, int]]:
    """Return the highest count of each place, with its digest."""
    counted = (
        (name, (number, output.digests.get(name, 0)))
        for output in outputs
        for name, number in output.counts.items()
    )
    return dict(sorted(counted))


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
