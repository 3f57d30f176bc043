"""Readings from this host: disk space, worker memory and running beat processes."""

import os
import re
import shutil
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path

import msgspec
import psutil

from celeriac.plan import Plan
from celeriac.plan.stores import stores_of
from celeriac_probe.heartbeats import Heartbeat, substitute_folders

#: The options of `celery` that take a value and may precede the subcommand.
_OPTIONS_WITH_VALUE = (
    "-A",
    "--app",
    "-b",
    "--broker",
    "--result-backend",
    "--loader",
    "--config",
    "--workdir",
)


class DiskStatus(msgspec.Struct, frozen=True, kw_only=True):
    """The free space and writability of a data directory, or of its nearest existing parent.

    Attributes:
        holds: The kinds of data stored there, such as "broker" or "spool".
        why: The reason why it is not writable, or "" if it is writable.
    """

    folder: str
    holds: tuple[str, ...]
    free_bytes: int
    why: str


class WorkerMemory(msgspec.Struct, frozen=True, kw_only=True):
    """The memory usage of a worker on this host.

    Attributes:
        own_bytes: The total for all of its processes, with shared pages counted once.
        slots: The resident bytes of each child process, by process id.
    """

    worker: str
    own_bytes: int
    slots: dict[int, int]


class BeatProcess(msgspec.Struct, frozen=True, kw_only=True):
    """A `celery beat`, or a worker with an embedded beat, running in the plan's directory.

    Attributes:
        scheduler: The value of `--scheduler`, if the command line has one.
    """

    pid: int
    command: str
    scheduler: str | None


def read_disk_statuses(plan: Plan) -> list[DiskStatus]:
    """Check every directory in which the plan stores files."""
    contents: dict[Path, list[str]] = {}
    for store in stores_of(plan):
        if store.folder is not None and (store.name != "broker" or store.url == plan.broker):
            contents.setdefault((plan.folder / store.folder).absolute(), []).append(store.name)
    state_folder = plan.state_folder.absolute()
    is_writable = not _read_disk_status(state_folder, ()).why
    # Workers keep their heartbeats elsewhere if they cannot write here.
    if is_writable or not substitute_folders(str(state_folder)):
        contents.setdefault(state_folder, []).append("heartbeats")
    return [_read_disk_status(folder, tuple(holds)) for folder, holds in contents.items()]


def _read_disk_status(folder: Path, holds: tuple[str, ...]) -> DiskStatus:
    existing_path = next(candidate for candidate in (folder, *folder.parents) if candidate.exists())
    if not existing_path.is_dir():
        why = f"{existing_path} is no folder"
    elif not os.access(existing_path, os.W_OK | os.X_OK):
        why = f"{existing_path} is not writable by this user"
    else:
        why = ""
    return DiskStatus(
        folder=str(folder), holds=holds, free_bytes=shutil.disk_usage(existing_path).free, why=why
    )


def measure_worker_memory(heartbeats: Iterable[Heartbeat]) -> list[WorkerMemory]:
    """Measure the memory usage of this host's live workers."""
    return [found for worker in heartbeats if worker.alive for found in _measure_process_tree_memory(worker)]


def _measure_process_tree_memory(worker: Heartbeat) -> Iterator[WorkerMemory]:
    try:
        main_process = psutil.Process(worker.pid)
        children = main_process.children(recursive=True)
        total = _proportional_memory(main_process)
    except psutil.Error:
        return
    slots = {}
    for process in children:
        try:
            slots[process.pid] = int(process.memory_info().rss)
            total += _proportional_memory(process)
        except psutil.Error:
            continue
    yield WorkerMemory(worker=worker.name, own_bytes=total, slots=slots)


def _proportional_memory(process: psutil.Process) -> int:
    """Return a process's memory usage, with shared pages divided among the processes that share them."""
    try:
        memory = process.memory_full_info()
    except psutil.AccessDenied:  # macOS allows this only for root.
        return int(process.memory_info().rss)
    return int(getattr(memory, "pss", memory.uss))  # Only Linux reports the proportional size.


def find_beat_processes(plan: Plan) -> list[BeatProcess]:
    """Return the stock `celery beat` processes on this host that run the plan's app in the plan's project."""
    folder = plan.folder.absolute().resolve()
    found, parents = [], {}
    for process in psutil.process_iter():
        try:
            arguments = process.cmdline()
            if not _is_beat_command_line(arguments):
                continue
            cwd = Path(process.cwd())
            parents[process.pid] = process.ppid()
        except psutil.Error:
            continue  # It belongs to another user, or has exited.
        command = _arguments_from_celery_onward(arguments)
        is_inside = cwd == folder or folder in cwd.parents
        # A project's commands run in its root, even if `adopt` has put the plan in `src`.
        is_above = cwd == folder.parent and bool(plan.app and _option_value(command, "-A", "--app"))
        if (is_inside or is_above) and not _runs_other_app(command, plan):
            scheduler = _option_value(command, "-S", "--scheduler")
            found.append(BeatProcess(pid=process.pid, command=" ".join(command), scheduler=scheduler))
    # The pool processes of `celery worker -B` have the command line of their parent.
    beats = [beat for beat in found if parents[beat.pid] not in parents]
    return sorted(beats, key=lambda beat: beat.pid)


def _runs_other_app(command: Sequence[str], plan: Plan) -> bool:
    """Compare only the top-level packages, because `-A shop` and `shop.celery:app` name the same app."""
    app = _option_value(command, "-A", "--app")
    if app is None or plan.app is None:
        return False
    return re.split("[.:]", app)[0] != re.split("[.:]", plan.app)[0]


def _arguments_from_celery_onward(arguments: Sequence[str]) -> Sequence[str]:
    """Return the command line starting at `celery`, or an empty tuple for any other program."""
    for at, argument in enumerate(arguments[:3]):
        if Path(argument).name == "celery" and Path(arguments[0]).name.startswith(("python", "celery")):
            return ("celery", *arguments[at + 1 :])
    return ()


def _is_beat_command_line(arguments: Sequence[str]) -> bool:
    command = _arguments_from_celery_onward(arguments)
    words = [
        argument
        for at, argument in enumerate(command)
        if not argument.startswith("-") and command[at - 1] not in _OPTIONS_WITH_VALUE
    ]
    if len(words) > 1 and words[1] == "beat":
        return True
    return len(words) > 1 and words[1] == "worker" and bool({"-B", "--beat"} & set(command))


def _option_value(arguments: Sequence[str], short: str, long: str) -> str | None:
    for at, argument in enumerate(arguments):
        if argument in (short, long):
            return arguments[at + 1] if at + 1 < len(arguments) else None
        if argument.startswith(f"{long}="):
            return argument.partition("=")[2]
    return None
