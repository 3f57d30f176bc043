"""The CPU time of a process that imports its app, sends one task to Redis and exits, as a ratio to stock Celery's.

PYTHONPATH=. python -m benchmarks.work.first_send [OTHER ...] [--rounds ROUNDS]

Each OTHER is the `src` directory of another release. All senders use this interpreter and its packages, and take turns,
so that changes in the machine's speed affect them alike.
"""

from __future__ import annotations

import argparse
import os
import resource
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from servers.redis_server import running_redis

ROUNDS = 21
_SOURCE = Path(__file__).parents[2] / "src"
_STOCK_APP = """\
import celery

app = celery.Celery(broker={url!r}, backend={url!r})
"""
_CELERIAC_APP = """\
import celeriac

app = celeriac.create_app(celeriac.Plan(broker={url!r}, results={url!r}))
"""
_SEND = """
import sys

@app.task(name="bench.add")
def add(x, y):
    return x + y

add.delay(1, 2)
print(len(sys.modules))
"""


class Sender(NamedTuple):
    """A program that sends one task, and the directory from which it imports Celeriac."""

    name: str
    program: str
    source: Path


class ProcessCost(NamedTuple):
    """The CPU time of a whole process, and the number of modules that it has imported."""

    cpu_ms: float
    modules: int


def run_sender(sender: Sender, directory: Path) -> ProcessCost:
    """Run a sender in a new process. Its bytecode is kept in `directory`, because its source may be read-only."""
    environ = {
        **os.environ,
        "PYTHONPATH": str(sender.source.resolve()),
        "PYTHONPYCACHEPREFIX": str(directory / "bytecode"),
        "PYTHONDONTWRITEBYTECODE": "",
    }
    before_ms = _children_cpu_ms()
    modules = subprocess.check_output([sys.executable, "-c", sender.program], cwd=directory, env=environ)
    return ProcessCost(_children_cpu_ms() - before_ms, int(modules))


def _children_cpu_ms() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return (usage.ru_utime + usage.ru_stime) * 1000


def compare_first_sends(other_sources: Sequence[Path], rounds: int) -> list[str]:
    """Return a line for each sender, with its median CPU time and the median and quartiles of each round's ratio."""
    with tempfile.TemporaryDirectory(prefix="bench-") as name, running_redis(Path(name)) as server:
        directory = Path(name)
        stock = Sender("Stock Celery", _STOCK_APP.format(url=server.database(1)) + _SEND, _SOURCE)
        program = _CELERIAC_APP.format(url=server.database(2)) + _SEND
        senders = [stock, Sender("Celeriac", program, _SOURCE)]
        senders += [Sender(str(source), program, source) for source in other_sources]
        for sender in senders:
            run_sender(sender, directory)  # This compiles the bytecode.
        costs: dict[Sender, list[ProcessCost]] = {sender: [] for sender in senders}
        for _ in range(rounds):
            for sender in senders:
                costs[sender].append(run_sender(sender, directory))
            senders.reverse()
    return [_describe(sender, own, costs[stock]) for sender, own in costs.items()]


def _describe(sender: Sender, costs: Sequence[ProcessCost], stock_costs: Sequence[ProcessCost]) -> str:
    ratios = [own.cpu_ms / stock.cpu_ms for own, stock in zip(costs, stock_costs, strict=True)]
    low, median, high = statistics.quantiles(ratios, method="inclusive")
    cpu_ms = statistics.median(cost.cpu_ms for cost in costs)
    return f"{sender.name}: {cpu_ms:.0f} ms, {median:.2f}x ({low:.2f} to {high:.2f}), {costs[-1].modules} modules"


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("others", type=Path, nargs="*")
    parser.add_argument("--rounds", type=int, default=ROUNDS)
    arguments = parser.parse_args()
    if arguments.rounds < 2:
        parser.error("--rounds must be at least 2")
    for other in arguments.others:
        # Python would ignore the directory, and import the installed release.
        if not (other / "celeriac").is_dir():
            parser.error(f"{other} does not contain the package celeriac")
    print(*compare_first_sends(arguments.others, arguments.rounds), sep="\n")
