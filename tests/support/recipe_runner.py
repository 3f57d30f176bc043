"""Runs the scenarios of one recipe project on real workers. It is started in a copy of that project.

A scenario is a generator function of the module `scenarios` that is decorated with `@scenario`. It takes the `System`,
and runs in a thread of its own. Each `yield` waits for a deploy, which stops and replaces all processes once every
other scenario has yielded or ended.
"""

import importlib
import os
import sys
import traceback
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from support.project import MARK, Project, Running

STARTS_WITHIN_S = 120


class System:
    """The project's workers and services."""

    def __init__(self) -> None:
        self._project = Project(Path.cwd(), environ=os.environ)
        # The test that started this process also ends whatever it leaves behind.
        self._project.environ[MARK] = os.environ[MARK]
        self._up: Running

    def start(self) -> None:
        self._up = self._project.start_celeriac("up")
        self._up.wait_for_log("ready:", within=STARTS_WITHIN_S)

    def stop(self) -> None:
        assert self._up.stop() == 0, self._up.log

    def celeriac(self, *arguments: str) -> str:
        """Run a command that must succeed, and return its output."""
        done = self._project.celeriac(*arguments, anew=True)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout


Scenario = Callable[[System], Iterator[None]]
SCENARIOS: list[Scenario] = []


def scenario(function: Scenario) -> Scenario:
    """Register a scenario."""
    SCENARIOS.append(function)
    return function


def run(scenarios: list[Scenario]) -> list[str]:
    """Run the scenarios side by side, and return the names of those that failed."""
    system = System()
    unfinished = {function.__name__: function(system) for function in scenarios}
    failed = []
    while unfinished:
        system.start()
        with ThreadPoolExecutor(len(unfinished)) as threads:
            phases = {name: threads.submit(next, phase) for name, phase in unfinished.items()}
        for name, phase in phases.items():
            error = phase.exception()
            if error is None:
                continue
            del unfinished[name]
            if isinstance(error, StopIteration):
                print(f"passed: {name}")
                continue
            failed.append(name)
            print(f"FAILED: {name}")
            traceback.print_exception(error, file=sys.stdout)
        system.stop()
    return failed


def main() -> int:
    """Run all scenarios, or those that the variable RECIPES names, separated by spaces."""
    importlib.import_module("scenarios")
    by_name = {function.__name__: function for function in SCENARIOS}
    names = os.environ.get("RECIPES", "").split() or list(by_name)
    assert names, "there are no scenarios"
    if run([by_name[name] for name in names]):
        return 1
    return 0
