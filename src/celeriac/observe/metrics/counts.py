"""Counters that survive the processes that wrote them.

Each process counts in its own memory-mapped file. An update takes a microsecond, needs no lock between processes, and
survives SIGKILL. The process holds a lock on its file while it is alive. A reader adds up all files, and merges those
of dead processes into a total. Each file is merged exactly once, even after a crash: the total lists the files that it
includes, it is replaced atomically, and only then are those files deleted.

A file has a 16-byte header (magic, bytes used) followed by entries. An entry has the key's length and the number of
values (32 bits each), the key as UTF-8 JSON (["family", "label value", …], padded to 8 bytes), and the values as 64-bit
floats. The header is updated after an entry is complete, so readers never see part of one.
"""

import mmap
import os
import struct
import threading
import time
from bisect import bisect_left
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import islice
from pathlib import Path

import msgspec

from celeriac.plan import Plan
from celeriac.system import private_files
from celeriac.system.forks import ProcessLocal, no_fork
from celeriac.system.locks import hold_file_lock, lock_file_for_this_process

#: The metric family's name, followed by its label values.
Key = tuple[str, ...]
type Values = tuple[float, ...]

MAGIC = b"CELBOOK1"
SUFFIX = ".book"
_HEADER = struct.Struct("=8sQ")
_ENTRY = struct.Struct("=II")
_USED_AT = 8
_FIRST_BYTES = 16 * 1024
_ALIGNED = 8
#: This process's files, by path. Reading one through another descriptor would release its lock.
_own_files: ProcessLocal[dict[Path, MappedCounterFile]] = ProcessLocal(dict)
_creating = ProcessLocal(threading.Lock)
#: The maximum size of a file. Keys that do not fit are not counted.
_LARGEST_BYTES = 8 * 1024 * 1024


class MappedCounterFile:
    """The counters of one process. It is thread-safe, but a forked child must create its own.

    Raises:
        OSError: If the file cannot be created in `folder`.
    """

    def __init__(self, folder: Path) -> None:
        private_files.make_private_folder(folder)
        # Names sort by age, and are never used twice.
        self.path = folder / f"{time.time_ns():020d}-{os.getpid()}{SUFFIX}"
        draft = self.path.with_suffix(".draft")
        descriptor = private_files.open_private_file(draft, os.O_RDWR)
        try:
            os.ftruncate(descriptor, _FIRST_BYTES)
            # Lock the file before renaming it, so that it never appears to belong to a dead process.
            lock_file_for_this_process(descriptor)
            self._map = mmap.mmap(descriptor, _FIRST_BYTES)
            self._map[: _HEADER.size] = _HEADER.pack(MAGIC, _HEADER.size)
            draft.rename(self.path)
        except OSError:
            os.close(descriptor)
            draft.unlink(missing_ok=True)
            raise
        self._descriptor = descriptor
        self._outgrown_maps: list[mmap.mmap] = []
        self._used = _HEADER.size
        self._values = memoryview(self._map).cast("d")
        self._offsets: dict[Key, int | None] = {}
        self._lock = threading.Lock()
        _own_files.get()[self.path] = self

    def content(self) -> bytes:
        """Return a snapshot of the file's content."""
        with self._lock:
            return self._map[:]

    def increment(self, key: Key, amount: float = 1.0) -> None:
        """Increment a counter."""
        with self._lock:
            offset = self._offsets.get(key) or self._find_or_create_offset(key, 1)
            if offset is not None:
                self._values[offset] += amount

    def add_to_histogram(self, key: Key, value: float, bounds: Sequence[float]) -> None:
        """Add a value to a histogram, which is stored as one count per bucket followed by the sum."""
        with self._lock:
            offset = self._offsets.get(key) or self._find_or_create_offset(key, len(bounds) + 2)
            if offset is not None:
                self._values[offset + bisect_left(bounds, value)] += 1.0
                self._values[offset + len(bounds) + 1] += value

    def _find_or_create_offset(self, key: Key, values: int) -> int | None:
        """Return the index of a key's first value, creating the entry if necessary. Return None if the file is full."""
        if key not in self._offsets:
            self._offsets[key] = self._append_entry(key, values)
        return self._offsets[key]

    def _append_entry(self, key: Key, values: int) -> int | None:
        entry = encode_counter_entry(key, (0.0,) * values)
        end = self._used + len(entry)
        if end > len(self._map):
            size = max(len(self._map) * 2, end)
            if size > _LARGEST_BYTES:
                return None
            self._values.release()
            os.ftruncate(self._descriptor, size)
            # macOS cannot resize a mapping. Closing the old one would close its duplicate of the descriptor, and
            # thereby release the lock on the file.
            self._outgrown_maps.append(self._map)
            self._map = mmap.mmap(self._descriptor, size)
            self._values = memoryview(self._map).cast("d")
        self._map[self._used : end] = entry
        struct.pack_into("=Q", self._map, _USED_AT, end)
        self._used = end
        return end // 8 - values

    def close(self) -> None:
        """Close the file. A reader will merge its counters into the total."""
        with self._lock:
            _own_files.get().pop(self.path, None)
            self._values.release()
            for mapping in (*self._outgrown_maps, self._map):
                mapping.close()
            os.close(self._descriptor)
            self._offsets.clear()


def encode_counter_entry(key: Key, values: Values) -> bytes:
    """Serialize one entry."""
    name = msgspec.json.encode(key)
    name += b" " * (-(_ENTRY.size + len(name)) % _ALIGNED)
    return _ENTRY.pack(len(name), len(values)) + name + struct.pack(f"={len(values)}d", *values)


def decode_counter_entries(content: bytes) -> Iterator[tuple[Key, Values]]:
    """Yield a file's entries, stopping at the first one that is damaged or truncated."""
    if len(content) < _HEADER.size:
        return
    magic, used = _HEADER.unpack_from(content)
    at, end = _HEADER.size, min(used, len(content))
    while magic == MAGIC and at + _ENTRY.size <= end:
        name_bytes, count = _ENTRY.unpack_from(content, at)
        values_at = at + _ENTRY.size + name_bytes
        at = values_at + 8 * count
        if at > end:
            return
        try:
            key = msgspec.json.decode(content[values_at - name_bytes : values_at], type=Key)
        except msgspec.DecodeError:
            return
        yield key, struct.unpack_from(f"={count}d", content, values_at)


def encode_counter_file(entries: dict[Key, Values]) -> bytes:
    """Return the content of a file with these entries."""
    body = b"".join(encode_counter_entry(key, values) for key, values in entries.items())
    return _HEADER.pack(MAGIC, _HEADER.size + len(body)) + body


def is_counter_file_owner_alive(path: Path) -> bool:
    """Return whether the process that owns a file is still running."""
    if path in _own_files.get():
        return True
    try:
        descriptor = os.open(path, os.O_RDONLY)
    except FileNotFoundError:
        return False
    try:
        # Use a shared lock, so that one reader does not mistake another for the owner.
        return not lock_file_for_this_process(descriptor, shared=True)
    finally:
        os.close(descriptor)


def read_file_or_empty(path: Path) -> bytes:
    """Return a file's content, or empty bytes if it does not exist."""
    own = _own_files.get().get(path)
    if own is not None:
        return own.content()
    try:
        return path.read_bytes()
    except FileNotFoundError:
        return b""


TOTAL = "total"
_MERGED_FILE_KEY = "folded"
#: The label value that replaces all values beyond `NAMES_MAX`.
OTHER = "other"
#: The maximum number of first-label values per metric family on one host.
NAMES_MAX = 500
#: The suffix of a file that is still being created.
_DRAFT = ".draft"
#: A younger draft may belong to a process that has not locked it yet.
_DRAFT_KEPT_S = 60.0
#: A new process merges files once the folder has this many, and reads at most this many.
_MERGE_FROM_FILES, _MAX_MERGED_FILES = 16, 100


def counter_files_folder(plan: Plan) -> Path:
    """Return the folder of the counts of all processes on this host."""
    return plan.state_folder.absolute() / "metrics"


class CounterFileDirectory:
    """The counters of all processes that use `folder`, which need not exist yet."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder

    def read_totals(self) -> dict[Key, Values]:
        """Return the sum of all counters, after merging the files of dead processes into the total.

        Raises:
            OSError: If the directory cannot be read or written.
        """
        if not self.folder.is_dir():
            return {}
        with hold_file_lock(self.folder / "lock"):
            sums, live = self._merge_dead_files(self._counter_files())
            for path in live:
                _add_entries_to_sums(sums, decode_counter_entries(read_file_or_empty(path)))
        return sums

    def create_file(self) -> MappedCounterFile:
        """Return a file for this process, after merging some of those that dead processes have left.

        A host that only sends tasks has no janitor, and may never be scraped.

        Raises:
            OSError: If the file cannot be created.
        """
        # A child would inherit the folder's lock. The other lock hides another app's half-created file.
        with no_fork, _creating.get():
            if self.count_files() >= _MERGE_FROM_FILES:
                with suppress(OSError), hold_file_lock(self.folder / "lock", waits=False) as is_held:
                    if is_held:
                        self._merge_dead_files(self._counter_files(), _MAX_MERGED_FILES)
            return MappedCounterFile(self.folder)

    def _merge_dead_files(
        self, files: list[Path], at_most: int | None = None
    ) -> tuple[dict[Key, Values], list[Path]]:
        """Return the new total and the remaining files. The caller holds the folder's lock."""
        sums, merged_names = self._read_total_file()
        ownerless = (
            path for path in files if path.name not in merged_names and not is_counter_file_owner_alive(path)
        )
        for path in list(islice(ownerless, at_most)):
            _add_entries_to_sums(sums, decode_counter_entries(read_file_or_empty(path)))
            merged_names.add(path.name)
        if dead := [path for path in files if path.name in merged_names]:
            self._replace_totals_file(sums, [path.name for path in dead])
            for path in dead:
                path.unlink(missing_ok=True)
            self._delete_incomplete_files()
        return sums, [path for path in files if path.name not in merged_names]

    def count_files(self) -> int:
        """Return the number of counter files, including those of dead processes that have not been merged."""
        return len(self._counter_files())

    def _counter_files(self) -> list[Path]:
        return sorted(self.folder.glob(f"*{SUFFIX}"))

    def _read_total_file(self) -> tuple[dict[Key, Values], set[str]]:
        path = self.folder / TOTAL
        entries = dict(decode_counter_entries(path.read_bytes())) if path.exists() else {}
        merged_names = {key[1] for key in entries if key[0] == _MERGED_FILE_KEY}
        return {key: values for key, values in entries.items() if key[0] != _MERGED_FILE_KEY}, merged_names

    def _replace_totals_file(self, sums: dict[Key, Values], merged_names: Iterable[str]) -> None:
        draft = self.folder / f"{TOTAL}{_DRAFT}"
        private_files.make_private_file(draft)
        draft.write_bytes(
            encode_counter_file({**sums, **{(_MERGED_FILE_KEY, name): (1.0,) for name in merged_names}})
        )
        draft.replace(self.folder / TOTAL)

    def _delete_incomplete_files(self) -> None:
        """Delete the files of processes that died while creating them."""
        for draft in self.folder.glob(f"*{_DRAFT}"):
            with suppress(FileNotFoundError):
                if time.time() - draft.stat().st_mtime > _DRAFT_KEPT_S:
                    draft.unlink()


def _add_entries_to_sums(sums: dict[Key, Values], entries: Iterable[tuple[Key, Values]]) -> None:
    for key, values in entries:
        bounded_key = _cap_label_cardinality(key, sums)
        before = sums.get(bounded_key, ())
        # If another release changed a histogram's buckets, keep only the newer one.
        if len(before) == len(values):
            sums[bounded_key] = tuple(a + b for a, b in zip(before, values, strict=True))
        else:
            sums[bounded_key] = values


def _cap_label_cardinality(key: Key, sums: dict[Key, Values]) -> Key:
    """Return the key, with its first label replaced by "other" if the family has too many label values."""
    if key in sums or len(key) < 2:
        return key
    names = {known[1] for known in sums if known[0] == key[0] and len(known) > 1}
    return key if key[1] in names or len(names) < NAMES_MAX else (key[0], OTHER, *key[2:])
