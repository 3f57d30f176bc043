"""Runs scenarios in another interpreter, because the simulation replaces its threads and clocks."""

import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path

from servers.postgres_server import running_postgres
from servers.redis_server import running_redis
from simulation.scenario import Scenario

_ROOT = Path(__file__).resolve().parents[3]


@dataclass(frozen=True)
class Report:
    """The outcome of a scenario.

    Attributes:
        pinned: The same scenario, in which each hand-off fault names the site where it struck, or is left out.
        faults: The kinds of the faults that struck.
    """

    scenario: Scenario
    pinned: Scenario
    violations: list[str]
    history: list[str] = field(default_factory=list)
    faults: list[str] = field(default_factory=list)
    hand_offs: int = 0

    @property
    def kinds(self) -> list[str]:
        """The kind of each violation, such as "unfinished"."""
        return [violation.partition(":")[0] for violation in self.violations]

    def describe(self, name: str, *, with_history: bool) -> str:
        lines = [f"{name}: {self.scenario}; {', '.join(self.faults) or 'no faults'}"]
        if with_history:
            lines += self.history
        return "\n  ".join([*lines, *self.violations])


class Simulator:
    """Runs one scenario at a time.

    Args:
        find_server: Returns the URL of a "redis" or "postgres" database, which every scenario erases.
    """

    def __init__(self, find_server: Callable[[str], str]) -> None:
        self._find_server = cache(find_server)
        path = os.pathsep.join(str(_ROOT / name) for name in ("tests/combination", "tests", "src"))
        self._runner = subprocess.Popen(
            [sys.executable, "-m", "simulation.runner"],
            env={**os.environ, "PYTHONPATH": path, "PYTHONHASHSEED": "0"},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )

    def run(self, scenario: Scenario, *, bug: str | None = None, logs: bool = False) -> Report:
        server = scenario.store.removesuffix("-broker")
        url = "" if server == "sqlite" else self._find_server(server)
        request = {"scenario": scenario.to_json(), "url": url, "bug": bug, "logs": logs}
        print(json.dumps(request), file=self._runner.stdin, flush=True)
        line = self._runner.stdout.readline()
        if not line:
            raise RuntimeError(f"the simulation's process has exited with status {self._runner.wait()}")
        reply = json.loads(line)
        pinned = Scenario.from_json(reply.pop("pinned", request["scenario"]))
        return Report(scenario, pinned, **reply)

    def close(self) -> None:
        self._runner.communicate()


@contextmanager
def running_simulator() -> Iterator[Simulator]:
    """Run a simulator that starts its own servers when it first needs them."""
    with ExitStack() as servers:

        def start_server(kind: str) -> str:
            if kind == "postgres":
                return servers.enter_context(running_postgres()).new_database()
            directory = servers.enter_context(tempfile.TemporaryDirectory())
            return servers.enter_context(running_redis(Path(directory))).url

        with closing(Simulator(start_server)) as simulator:
            yield simulator
