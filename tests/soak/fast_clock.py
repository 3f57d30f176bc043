"""Runs `celeriac` commands on a clock that the test moves forward.

Between two jumps, time passes as usual, so timeouts keep their meaning. Servers keep the real time.
"""

import gc
import sys
import threading
import time
from contextlib import suppress
from multiprocessing.connection import Client, Connection, Listener
from pathlib import Path

import time_machine


class FastClock:
    """The test's side. `start` runs a command, and `jump` moves the clocks of all commands."""

    def __init__(self, project) -> None:
        self._project = project
        self._listener = Listener(("127.0.0.1", 0))
        self._links: dict[str, Connection] = {}
        self._ahead_s = 0.0

    def start(self, role: str, *arguments: str):
        port = str(self._listener.address[1])
        running = self._project.start(sys.executable, str(Path(__file__)), port, role, *arguments)
        self._links[role] = self._listener.accept()
        return running

    def now(self) -> float:
        return time.time() + self._ahead_s

    def jump(self, seconds: float) -> None:
        self._ahead_s += seconds
        self._ask("jump", seconds)

    def run_loops(self) -> None:
        """Run each background loop once, because their timers use the real clock."""
        self._ask("wake")

    def wait_until_idle(self) -> None:
        """Wait until no process is running a background loop or a reading."""
        self._ask("wait")

    def count_blocks(self) -> dict[str, int]:
        """Collect the garbage of each process, and return its number of allocated Python blocks."""
        return self._ask("collect")

    def close(self) -> None:
        for each in (*self._links.values(), self._listener):
            each.close()

    def _ask(self, request: str, seconds: float = 0.0) -> dict[str, int]:
        for link in self._links.values():
            link.send((request, seconds))
        return {role: link.recv() for role, link in self._links.items()}


def run_command(port: int) -> None:
    ahead_s, monotonic = 0.0, time.monotonic
    time.monotonic = lambda: monotonic() + ahead_s
    wall = time_machine.travel(time.time()).start()

    # These are imported late, because `system.clock` keeps a reference to `time.monotonic`.
    from celeriac.cli.main import main
    from celeriac.system import forks, loops

    def serve(link: Connection) -> None:
        nonlocal ahead_s
        with suppress(EOFError):
            while True:
                request, seconds = link.recv()
                while forks._process.barrier.iteration_starts:
                    time.sleep(0.005)
                if request == "jump":
                    ahead_s += seconds
                    wall.shift(seconds)
                elif request == "wake":
                    for loop in loops._started.get().copy():
                        loop.wake()
                elif request == "collect":
                    gc.collect()
                link.send(sys.getallocatedblocks())

    threading.Thread(target=serve, args=(Client(("127.0.0.1", port)),), daemon=True).start()
    main()


if __name__ == "__main__":
    run_command(int(sys.argv.pop(1)))
