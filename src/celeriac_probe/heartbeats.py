"""The format of worker heartbeat files, and the rules for evaluating them.

Each file contains one record. The worker holds a lock on it, which the kernel releases when the worker dies.
This is more reliable than a process id, which can be reused or belong to another container. Times are monotonic
seconds.
"""

import os
import stat
import struct
import time
import zlib

SUFFIX = ".pulse"
#: The heartbeat age at which a worker counts as hung.
STALE_S = 10.0

STARTING, RUNNING, CONNECTING, STOPPING = range(4)
PHASES = ("starting", "running", "connecting", "stopping")

_MAGIC = b"CELPULS1"
#: The magic, pid, phase, slots, busy slots, finished tasks, start time, heartbeat time and allowed block.
_RECORD = struct.Struct("=8sqiiiiddd")
#: Follows the record: why the worker is failing, and why it is not ready. Older releases omit and ignore it.
_REASONS = struct.Struct("=200s200s")
_FILE_SIZE = _RECORD.size + _REASONS.size
#: Follows the reasons: the worker's vitals, as one line of JSON. Older releases omit and ignore it.
_READ_SIZE = _FILE_SIZE + 64 * 1024
_INT32_MAX = 2**31 - 1
#: This process's own heartbeat files. Reading one through another descriptor would release its lock.
own: dict[str, int] = {}


class Heartbeat:
    """The content of a heartbeat file.

    Attributes:
        pid: The id of the worker's main process.
        alive: Whether that process still holds the file's lock.
        phase: An index into `PHASES`.
        beat_age_s: The time since the last heartbeat.
        excused_s: How much longer a solo task may block the event loop, or 0.
        slots: The number of tasks that the worker can run concurrently.
        busy: The number of running tasks.
        ended: The number of tasks that have finished since startup.
        failure: A problem that requires a restart, or "".
        not_ready_reason: Why the worker cannot consume, or "".
        vitals: The encoded `celeriac.observe.vitals.Vitals`, or b"".
    """

    def __init__(self, name: str, alive: bool, record: bytes, now: float) -> None:
        fields = _RECORD.unpack_from(record)
        _, self.pid, self.phase, self.slots, self.busy, self.ended, started_at, beat_at, excused_until = (
            fields
        )
        self.failure, self.not_ready_reason = (
            reason.rstrip(b"\0").decode(errors="ignore")
            for reason in _REASONS.unpack_from(record.ljust(_FILE_SIZE, b"\0"), _RECORD.size)
        )
        self.vitals = record[_FILE_SIZE:].partition(b"\n")[0]
        self.name = name
        self.alive = alive
        self.up_s = max(now - started_at, 0.0)
        self.beat_age_s = max(now - beat_at, 0.0)
        self.excused_s = max(excused_until - now, 0.0)


def encode_heartbeat(
    pid: int,
    phase: int,
    slots: int,
    busy: int,
    started_at: float,
    beat_at: float,
    excused_until: float,
    ended: int = 0,
    *,
    failure: str = "",
    not_ready_reason: str = "",
    vitals: bytes = b"",
) -> bytes:
    """Serialize the record of a heartbeat file."""
    record = _RECORD.pack(
        _MAGIC, pid, phase, slots, busy, ended & _INT32_MAX, started_at, beat_at, excused_until
    )
    reasons = _REASONS.pack(failure.encode(errors="replace"), not_ready_reason.encode(errors="replace"))
    return record + reasons + (vitals and vitals + b"\n")


def file_name(worker: str) -> str:
    """Return the name of the heartbeat file of a worker, like "web-1@host.pulse"."""
    return worker.replace("/", "_").replace("\0", "_") + SUFFIX


def read(path: str) -> Heartbeat | None:
    """Read a heartbeat file, or return None if it is missing or invalid."""
    if path in own:
        return _parse_heartbeat(path, os.pread(own[path], _READ_SIZE, 0), alive=True)
    try:
        descriptor = os.open(path, os.O_RDONLY)
    except OSError:
        return None
    try:
        return _parse_heartbeat(
            path, os.read(descriptor, _READ_SIZE), alive=_is_file_locked_by_worker(descriptor)
        )
    finally:
        os.close(descriptor)


def _is_file_locked_by_worker(descriptor: int) -> bool:
    import fcntl  # noqa: PLC0415 - senders on Windows import this module

    try:
        # Use a shared lock, so that one reader does not mistake another for the worker.
        fcntl.lockf(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except OSError:
        return True
    return False


def _parse_heartbeat(path: str, record: bytes, *, alive: bool) -> Heartbeat | None:
    if len(record) < _RECORD.size or not record.startswith(_MAGIC):
        return None
    return Heartbeat(os.path.basename(path)[: -len(SUFFIX)], alive, record, time.monotonic())


def substitute_folders(folder: str) -> list[str]:
    """Return where this user's workers keep their heartbeat files if they cannot write to `folder`."""
    if os.name != "posix":
        return []
    name = f"celeriac-{os.geteuid()}-{zlib.crc32(os.fsencode(os.path.realpath(folder))):08x}"
    # A container with a read-only root still has shared memory.
    parents = dict.fromkeys((os.environ.get("TMPDIR") or "/tmp", "/dev/shm"))  # noqa: S108 - see `is_own_folder`
    return [os.path.join(parent, name) for parent in parents]


def is_own_folder(folder: str) -> bool:
    """Return whether a directory exists and is this user's. Anyone could have created one with a substitute's name."""
    try:
        found = os.lstat(folder)
    except OSError:
        return False
    return stat.S_ISDIR(found.st_mode) and found.st_uid == os.geteuid()


def read_all(folder: str) -> list[Heartbeat]:
    """Read the heartbeat files in a directory and its substitutes, sorted by name. The directory may be missing."""
    found: dict[str, Heartbeat] = {}
    for place in (folder, *filter(is_own_folder, substitute_folders(folder))):
        for beat in _read_folder(place):
            # An earlier worker of that name may have left its file in another directory.
            if beat.alive or beat.name not in found:
                found[beat.name] = beat
    return [found[name] for name in sorted(found)]


def _read_folder(folder: str) -> list[Heartbeat]:
    try:
        names = [name for name in os.listdir(folder) if name.endswith(SUFFIX)]
    except OSError:
        return []
    return [beat for beat in (read(os.path.join(folder, name)) for name in names) if beat]


def liveness_problem(beat: Heartbeat, stale_s: float = STALE_S) -> str:
    """Return why a worker fails the liveness check, or "" if it passes.

    A stale heartbeat is acceptable while the worker is starting, reconnecting, stopping or running a solo task, because
    a restart would not help. A process that is suspended by a signal always fails.
    """
    if not beat.alive:
        return f"gone: its process {beat.pid} exited unexpectedly"
    if _is_process_suspended(beat.pid):
        return f"stopped by a signal: process {beat.pid} is suspended"
    if beat.phase == RUNNING and beat.beat_age_s > stale_s and not beat.excused_s:
        return f"hung: no heartbeat for {beat.beat_age_s:.0f} s"
    if beat.failure and beat.phase != STOPPING:
        return f"failing: {beat.failure}"
    return ""


def readiness_problem(beat: Heartbeat, stale_s: float = STALE_S) -> str:
    """Return why a worker cannot take tasks, or "" if it can."""
    is_consuming = beat.phase == RUNNING and not beat.not_ready_reason
    return liveness_problem(beat, stale_s) or (
        "" if is_consuming else f"not ready: {describe_activity(beat)}"
    )


def describe_activity(beat: Heartbeat) -> str:
    """Describe what a live worker is doing."""
    if beat.phase != RUNNING:
        return f"{PHASES[beat.phase]} for {beat.beat_age_s:.0f} s"
    if beat.not_ready_reason:
        return str(beat.not_ready_reason)
    if beat.excused_s:
        return f"running a task in its event loop for {beat.beat_age_s:.0f} s"
    return f"{beat.busy} of {beat.slots} slots busy, last heartbeat {beat.beat_age_s:.1f} s ago"


def _is_process_suspended(pid: int) -> bool:
    """Return whether a process is suspended or being traced. Without /proc, this is always false."""
    try:
        with open(f"/proc/{pid}/stat", "rb") as file:
            # The process name can contain anything, but it ends at the last closing parenthesis.
            return file.read().rpartition(b")")[2].split()[0] in (b"T", b"t")
    except OSError, IndexError:
        return False
