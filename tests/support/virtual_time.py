"""Runs one test on the simulator's threads and clocks. See the `virtual_time` fixture."""

import multiprocessing
import sys
import time
import traceback
from collections.abc import Callable
from multiprocessing.connection import Connection

import pytest

from celeriac.system.clock import Clock
from combination.simulation import scheduler


def run_on_virtual_time(test: Callable[[], object]) -> None:
    """Call a test in a fork, because the simulator cannot be uninstalled. Fail if it or any of its threads fails."""
    context = multiprocessing.get_context("fork")
    receiving, sending = context.Pipe(duplex=False)
    child = context.Process(target=_simulate, args=(test, sending))
    child.start()
    sending.close()
    try:
        errors = receiving.recv()
    finally:
        child.kill()
        child.join()
    if errors:
        pytest.fail("\n".join(errors), pytrace=False)


def _simulate(test: Callable[[], object], sending: Connection) -> None:
    real = {"monotonic": time.monotonic, "sleep": time.sleep}
    scheduler.install()
    # The modules that are already imported may hold the real functions.
    for module in list(sys.modules.values()):
        for name, function in real.items():
            if getattr(module, "__dict__", {}).get(name) is function:
                setattr(module, name, getattr(time, name))
    slot = Clock.steady

    def steady_of(clock: Clock) -> Callable[[], float]:
        stored = slot.__get__(clock)
        return time.monotonic if stored is real["monotonic"] else stored

    Clock.steady = property(steady_of, slot.__set__)
    try:
        scheduler.SCHEDULER.run(test)
    except BaseException:  # pytest's own failures are not instances of Exception.
        scheduler.SCHEDULER.errors.append(traceback.format_exc())
    sending.send(scheduler.SCHEDULER.errors)
