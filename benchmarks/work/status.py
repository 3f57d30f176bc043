"""The CPU time of `celeriac status`, as a ratio to that of `celery status`. Each has one idle worker.

PYTHONPATH=. python -m benchmarks.work.status [OTHER ...] [--rounds ROUNDS]

Celery runs on Redis. Celeriac has the quick start's plan, on SQLite and on Redis.
Each OTHER is the `src` directory of another release. All commands use this interpreter and its packages.
"""

import argparse
import sys
from collections.abc import Sequence
from pathlib import Path

from benchmarks.harness.brief import Program, compare_programs, parse_arguments
from benchmarks.harness.processes import LOG_NAME, child_environ, running_processes, scratch_directory
from servers.redis_server import running_redis
from support.waiting import eventually

_STOCK_APP = """\
import celery

app = celery.Celery(broker={url!r}, backend={url!r})
"""
_PLAN = """\
[celeriac]
{broker}

[queues.default]

[pools.web]
queues = ["default"]
concurrency = 1

[records]
arguments = "full"
"""
_CELERY, _CELERIAC = ("-m", "celery", "-A", "stock"), ("-m", "celeriac")
_START_TIMEOUT_S = 60


def compare_status_commands(other_sources: Sequence[Path], rounds: int) -> list[str]:
    """Return a line for each command, with the cost of its whole process."""
    commands = [Program("celery status", (*_CELERY, "status"))]
    workers = [[sys.executable, *_CELERY, "worker", "--concurrency=1", "--loglevel=INFO"]]
    with scratch_directory() as directory, running_redis(directory) as server:
        (directory / "stock.py").write_text(_STOCK_APP.format(url=server.database(1)))
        for name, broker in {"SQLite": "", "Redis": f'broker = "{server.database(2)}"'}.items():
            plan = directory / name / "celeriac.toml"
            plan.parent.mkdir()
            plan.write_text(_PLAN.format(broker=broker))
            workers.append([sys.executable, *_CELERIAC, "--plan", str(plan), "worker", "web"])
            status = (*_CELERIAC, "--plan", str(plan), "status")
            commands.append(Program(f"celeriac status on {name}", status))
            commands += [Program(f"{source} on {name}", status, source) for source in other_sources]
        with running_processes(workers, directory, child_environ({})):
            log = directory / LOG_NAME
            eventually(lambda: log.read_text().count(" ready.") == len(workers), within=_START_TIMEOUT_S)
            return compare_programs(commands, directory, rounds)


if __name__ == "__main__":
    options = parse_arguments(argparse.ArgumentParser(description=__doc__))
    print(*compare_status_commands(options.others, options.rounds), sep="\n")
