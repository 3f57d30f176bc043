"""Runs scenarios, each in a fork of this process, and reports their violations."""

from __future__ import annotations

import argparse
import faulthandler
import gc
import json
import logging
import os
import subprocess
import sys
import tempfile
import traceback
import warnings
from contextlib import ExitStack, nullcontext
from pathlib import Path
from typing import Any

from servers.postgres_server import running_postgres
from servers.redis_server import running_redis
from simulation import scheduler
from simulation.scenario import Scenario, parse

#: A directory in memory, where the stores' many syncs cost nothing.
_SCRATCH = "/dev/shm" if Path("/dev/shm").is_dir() else None


def simulate(scenario: Scenario, directory: Path, url: str, arguments: argparse.Namespace) -> dict[str, Any]:
    from servers import typical
    from simulation import faults, system, world

    gc.disable()  # finalizers would run at unpredictable moments
    scheduler.seed_randomness(scenario.seed)
    faults.INJECTOR.latency.seed(scenario.seed)
    faults.reset_server(url, is_broker=arguments.store.endswith("-broker"))
    os.environ["SIMULATION_KEYS"] = system.new_encryption_key()
    if scenario.old_workers == 2:
        os.environ["CELERIAC_RENDERED"] = "1"
    coordination = url or f"sqlite:///{directory}/coordination.db"
    simulation = world.World(system.Deployment(scenario, directory, coordination, arguments.store))
    history = simulation.history
    logging.root.handlers = [world.LogRecorder(history) if arguments.logs else logging.NullHandler()]
    logging.root.setLevel(logging.INFO if arguments.logs else logging.CRITICAL)
    logging.getLogger("sqlalchemy").setLevel(logging.WARNING)
    # Every fourth seed runs in a bare application, which takes the fast paths that Sentry turns off.
    with nullcontext() if scenario.seed % 4 == 3 else typical.libraries():
        scheduler.SCHEDULER.run(simulation.run)
    return {
        "violations": [*history.violations, *scheduler.SCHEDULER.errors],
        "history": history.lines,
        "faults": history.faults,
        "hand_offs": faults.INJECTOR.hand_offs,
    }


def simulate_in_fork(scenario: Scenario, url: str, arguments: argparse.Namespace) -> dict[str, Any]:
    with tempfile.TemporaryDirectory(dir=_SCRATCH) as directory:
        report = Path(directory, "report.json")
        pid = os.fork()
        if pid == 0:
            try:
                faulthandler.dump_traceback_later(arguments.timeout, exit=True)
                report.write_text(json.dumps(simulate(scenario, Path(directory), url, arguments)))
            except BaseException:
                traceback.print_exc()
            finally:
                os._exit(0)
        _, status = os.waitpid(pid, 0)
        if report.exists():
            return json.loads(report.read_text())
        return {"violations": [f"the simulation ended with status {status}"], "history": []}


def start_server(store: str, servers: ExitStack) -> str:
    if store.startswith("redis"):
        directory = servers.enter_context(tempfile.TemporaryDirectory())
        return servers.enter_context(running_redis(Path(directory))).url
    return servers.enter_context(running_postgres()).new_database() if store != "sqlite" else ""


def main() -> int:
    parser = argparse.ArgumentParser(prog="simulation", description=__doc__)
    parser.add_argument(
        "scenarios", nargs="+", help='seeds, ranges like 0-99, or "POLICY+POLICY/FAULT/HAND_OFF"'
    )
    parser.add_argument(
        "--store",
        choices=("sqlite", "redis", "redis-broker", "postgres", "postgres-broker"),
        default="sqlite",
        help="the coordination store; with -broker, the broker is there too",
    )
    parser.add_argument(
        "--url", help="use this coordination store, and erase it, instead of starting a server"
    )
    parser.add_argument("--bug", help="inject one of the bugs in bugs.py, and stop at the first violation")
    parser.add_argument(
        "--timeout", type=float, default=300, help="real seconds after which a scenario is stuck"
    )
    parser.add_argument("--verbose", action="store_true", help="print histories")
    parser.add_argument("--logs", action="store_true", help="add log messages to histories")
    parser.add_argument("--json", action="store_true", help="print one JSON object for each scenario")
    arguments = parser.parse_args()
    if arguments.url is None:
        # The simulation replaces threads and clocks, so the servers belong to a parent process.
        with ExitStack() as servers:
            url = start_server(arguments.store, servers)
            command = [sys.executable, "-m", "simulation", *sys.argv[1:], f"--url={url}"]
            return subprocess.run(command, env={**os.environ, "PYTHONHASHSEED": "0"}, check=False).returncode

    gc.disable()  # the imports create many objects and no garbage
    scheduler.install()
    from simulation import faults

    faults.install()
    from simulation import system

    system.install()
    if arguments.bug:
        from simulation.bugs import BUGS

        BUGS[arguments.bug].inject()
    warnings.simplefilter("ignore", RuntimeWarning)  # Celery warns about every injected error
    gc.freeze()
    failures = 0
    for name, scenario in parse(arguments.scenarios):
        report = {
            "name": name,
            "scenario": str(scenario),
            **simulate_in_fork(scenario, arguments.url, arguments),
        }
        failures += bool(report["violations"])
        if arguments.json:
            print(json.dumps(report), flush=True)
        elif arguments.verbose or report["violations"]:
            history = report["history"] if arguments.verbose else []
            heading = f"{name}: {scenario}; {', '.join(report.get('faults', ())) or 'no faults'}"
            print(heading, *history, *report["violations"], sep="\n  ", flush=True)
        if failures and arguments.bug:
            break
    return int(failures > 0)


if __name__ == "__main__":
    sys.exit(main())
