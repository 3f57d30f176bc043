"""The process whose threads and clocks are simulated. It runs each request on its input in a fork of itself."""

import faulthandler
import gc
import json
import logging
import os
import sys
import tempfile
import traceback
import warnings
from contextlib import nullcontext
from pathlib import Path
from typing import Any

from simulation import scheduler
from simulation.scenario import Scenario

#: A directory in memory, where the stores' many syncs cost nothing.
_SCRATCH = "/dev/shm" if Path("/dev/shm").is_dir() else None
#: The real time after which a scenario counts as stuck.
_TIMEOUT_S = 600


def simulate(request: dict[str, Any], directory: Path) -> dict[str, Any]:
    from applications import typical
    from simulation import bugs, faults, system, world

    scenario = Scenario.from_json(request["scenario"])
    if request["bug"]:
        bugs.BUGS[request["bug"]].inject()
    scheduler.seed_randomness(scenario.seed)
    faults.INJECTOR.latency.seed(scenario.seed)
    faults.reset_server(request["url"], is_broker=scenario.store.endswith("-broker"))
    system.prepare(scenario)
    coordination = request["url"] or f"sqlite:///{directory}/coordination.db"
    simulation = world.World(system.Deployment(scenario, directory, coordination))
    history = simulation.history
    logging.root.handlers = [world.LogRecorder(history) if request["logs"] else logging.NullHandler()]
    logging.root.setLevel(logging.INFO if request["logs"] else logging.CRITICAL)
    logging.getLogger("sqlalchemy").setLevel(logging.WARNING)
    with nullcontext() if scenario.has("bare") else typical.libraries():
        scheduler.SCHEDULER.run(simulation.run)
    return {
        "violations": [*history.violations, *scheduler.SCHEDULER.errors],
        "history": history.lines,
        "faults": history.faults,
        "hand_offs": faults.INJECTOR.hand_offs,
        "pinned": simulation.pin_faults().to_json(),
    }


def simulate_in_fork(request: dict[str, Any]) -> str:
    with tempfile.TemporaryDirectory(dir=_SCRATCH) as directory:
        report = Path(directory, "report.json")
        pid = os.fork()
        if pid == 0:
            try:
                os.dup2(sys.stderr.fileno(), sys.stdout.fileno())
                os.chdir(directory)
                faulthandler.dump_traceback_later(_TIMEOUT_S, exit=True)
                report.write_text(json.dumps(simulate(request, Path(directory))))
            except Exception:
                report.write_text(json.dumps({"violations": [f"aborted: {traceback.format_exc()}"]}))
            finally:
                os._exit(0)
        _, status = os.waitpid(pid, 0)
        if report.exists():
            return report.read_text()
        return json.dumps({"violations": [f"aborted: the simulation ended with status {status}."]})


def main() -> None:
    gc.disable()  # Finalizers would run at unpredictable moments.
    scheduler.install()
    from simulation import faults

    faults.install()
    from simulation import system

    system.install()
    warnings.simplefilter("ignore", RuntimeWarning)  # Celery warns about every injected error.
    gc.freeze()
    for line in sys.stdin:
        print(simulate_in_fork(json.loads(line)), flush=True)


if __name__ == "__main__":
    main()
