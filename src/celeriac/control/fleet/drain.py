"""Draining this host's workers, which finish their running tasks and then exit."""

import os
import signal
import socket
import time
from collections.abc import Callable
from contextlib import suppress
from datetime import timedelta
from pathlib import Path

from celeriac.errors import CommandError
from celeriac_probe import heartbeats

#: The interval between checks for whether the workers have exited.
_POLL_INTERVAL_S = 0.1


def drain_local_workers(
    folder: Path,
    worker: str | None = None,
    within: timedelta | None = None,
    asked: Callable[[str], None] = lambda name: None,
) -> list[str]:
    """Ask this host's workers to shut down gracefully, and wait until they have exited.

    Args:
        folder: The project directory, which contains `.celeriac/`. Workers on other hosts or in other containers
            that share it are not affected.
        worker: The worker to drain, such as "web-1" or "web-1@host". None drains all of them.
        within: How long to wait. None waits indefinitely.
        asked: Called with the name of each worker that was signalled.

    Returns:
        The names of the workers that did not exit in time.

    Raises:
        CommandError: UP-050, if `worker` is not running on this host.
    """
    workers = folder / ".celeriac" / "workers"
    targets = [
        heartbeat
        for heartbeat in _live_local_worker_heartbeats(workers)
        if worker in (None, heartbeat.name, heartbeat.name.partition("@")[0])
    ]
    if worker is not None and not targets:
        raise CommandError(
            "UP-050",
            f"no worker {worker} runs here",
            at=str(workers),
            known=[heartbeat.name for heartbeat in _live_local_worker_heartbeats(workers)],
            fix="name a running worker, or omit the name to drain all workers",
        )
    for heartbeat in targets:
        with suppress(ProcessLookupError):
            os.kill(heartbeat.pid, signal.SIGTERM)
        asked(heartbeat.name)
    deadline = None if within is None else time.monotonic() + within.total_seconds()
    names = {heartbeat.name for heartbeat in targets}
    while names & {heartbeat.name for heartbeat in _live_local_worker_heartbeats(workers)}:
        if deadline is not None and time.monotonic() > deadline:
            break
        time.sleep(_POLL_INTERVAL_S)
    return sorted(names & {heartbeat.name for heartbeat in _live_local_worker_heartbeats(workers)})


def _live_local_worker_heartbeats(workers: Path) -> list[heartbeats.Heartbeat]:
    """Return the heartbeats of the live workers on this host or in this container."""
    host = f"@{socket.gethostname()}"
    return [
        heartbeat
        for heartbeat in heartbeats.read_all(str(workers))
        if heartbeat.alive and heartbeat.name.endswith(host)
    ]
