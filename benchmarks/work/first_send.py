"""The CPU time of a process that imports its app, sends one task to Redis and exits, as a ratio to stock Celery's.

PYTHONPATH=. python -m benchmarks.work.first_send [OTHER ...] [--rounds ROUNDS] [--forked]

Each OTHER is the `src` directory of another release. All senders use this interpreter and its packages.

With --forked, it is the CPU time of only the first `delay()` in a process that was forked after the task was declared,
as in a web server. This release is then measured with and without `celeriac.preload()`.
"""

import argparse
import tempfile
from collections.abc import Sequence
from pathlib import Path

from benchmarks.harness.brief import Program, compare_programs, parse_arguments, run_program
from servers.redis_server import running_redis

_STOCK_APP = """\
import celery

task = celery.Celery(broker={url!r}, backend={url!r}).task
"""
_CELERIAC_APP = """\
import celeriac

task = celeriac.create_app(celeriac.Plan(broker={url!r}, results={url!r})).task
"""
#: As in the quick start, the first send loads the app from the plan.
_NO_APP = """\
import celeriac
from celeriac import task
"""
_PLAN = """\
[celeriac]
broker = "{url}"
"""
_TASK = """
@task(name="bench.add")
def add(x, y):
    return x + y
"""
_SEND = """
import sys

add.delay(1, 2)
print(len(sys.modules))
"""
_SEND_AFTER_FORK = """
import os, sys, time

if not os.fork():
    started = time.process_time()
    add.delay(1, 2)
    print((time.process_time() - started) * 1000)
    sys.exit()
sys.exit(os.waitstatus_to_exitcode(os.wait()[1]))
"""


def compare_first_sends(url: str, directory: Path, other_sources: Sequence[Path], rounds: int) -> list[str]:
    """Return a line for each sender, with the cost of its whole process and the number of modules that it imports."""
    arguments = ("-c", _CELERIAC_APP.format(url=url) + _TASK + _SEND)
    senders = [
        Program("Stock Celery", ("-c", _STOCK_APP.format(url=url) + _TASK + _SEND)),
        Program("Celeriac", arguments),
        *(Program(str(source), arguments, source) for source in other_sources),
    ]
    lines = compare_programs(senders, directory, rounds)
    return [
        f"{line}, {int(run_program(sender, directory))} modules"
        for line, sender in zip(lines, senders, strict=True)
    ]


def compare_forked_sends(url: str, directory: Path, other_sources: Sequence[Path], rounds: int) -> list[str]:
    """Return a line for each sender, with the cost of the first send after a fork."""
    (directory / "celeriac.toml").write_text(_PLAN.format(url=url))
    arguments = ("-c", _NO_APP + _TASK + _SEND_AFTER_FORK)
    senders = [
        Program("Stock Celery", ("-c", _STOCK_APP.format(url=url) + _TASK + _SEND_AFTER_FORK)),
        Program("Celeriac, preloaded", ("-c", f"{_NO_APP}{_TASK}celeriac.preload(){_SEND_AFTER_FORK}")),
        Program("Celeriac", arguments),
        *(Program(str(source), arguments, source) for source in other_sources),
    ]
    return compare_programs(senders, directory, rounds, _reported_ms)


def _reported_ms(sender: Program, directory: Path) -> float:
    return float(run_program(sender, directory))


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--forked", action="store_true")
    options = parse_arguments(parser)
    compare = compare_forked_sends if options.forked else compare_first_sends
    with tempfile.TemporaryDirectory(prefix="bench-") as name, running_redis(Path(name)) as server:
        print(*compare(server.url, Path(name), options.others, options.rounds), sep="\n")
