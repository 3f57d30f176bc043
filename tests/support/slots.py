"""Monitors the slot counts of a project's workers through their heartbeat files."""

import threading
import time
from pathlib import Path
from types import TracebackType
from typing import NamedTuple, Self

from celeriac_probe import heartbeats

LOOK_EVERY_S = 0.2


class SlotCountChange(NamedTuple):
    """The slot count of each live worker, `at` seconds after monitoring began."""

    at: float
    slots: dict[str, int]

    @property
    def total(self) -> int:
        return sum(self.slots.values())


class SlotCountMonitor:
    """A context manager that appends to `changes` whenever a slot count changes."""

    def __init__(self, folder: Path, pool: str) -> None:
        """Monitor the project in `folder`."""
        self._folder = str(folder / ".celeriac" / "workers")
        self._pool = pool
        self._ends = threading.Event()
        self._thread = threading.Thread(target=self._look, daemon=True)
        self.began = time.time()
        self.changes: list[SlotCountChange] = []

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._ends.set()
        self._thread.join()

    @property
    def now(self) -> SlotCountChange:
        return self.changes[-1]

    @property
    def most(self) -> SlotCountChange:
        return max(self.changes, key=lambda each: each.total)

    def _look(self) -> None:
        while not self._ends.wait(LOOK_EVERY_S):
            found = heartbeats.read_all(self._folder)
            alive = {it.name.partition("@")[0]: it.slots for it in found if it.alive}
            slots = {name: many for name, many in alive.items() if name.startswith(f"{self._pool}-")}
            if not self.changes or slots != self.changes[-1].slots:
                self.changes.append(SlotCountChange(round(time.time() - self.began, 1), slots))
