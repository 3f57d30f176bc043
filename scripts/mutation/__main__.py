"""Mutate a seeded sample of conditions in a copy of the repository, and run the tests that reach each.

    python -m mutation [--mutants 40] [--seed 1] [--cap 15] [--at FILE:LINE]

The first run records which lines each test reaches. Later runs repeat that for the test files that have changed, or
for all of them if the mutated packages have changed.
"""

import argparse
import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
COPY = ROOT / "build/mutants/copy"

# These run the mutated packages in pytest's own process, where their lines are recorded.
UNIT_TESTS = ("publish", "flow", "tasks", "worker", "testing")
CONTRACT_TESTS = (
    "batches",
    "blocked_tasks",
    "breaker_stores",
    "call_names",
    "calls",
    "calls_under_faults",
    "claims",
    "cost_rates",
    "fair_limits",
    "flow_clocks",
    "job_progress",
    "key_breakers",
    "limited_sending",
    "lost_parts",
    "pending_stores",
    "returning_tasks",
    "turns",
)
INTEGRATION_TESTS = (
    "idempotency_keys",
    "outbox",
    "outbox_leases",
    "outbox_transactions",
    "sending_many",
    "sending_outages",
)
SELECTION = (
    *(f"tests/unit/{name}" for name in UNIT_TESTS),
    *(f"tests/contract/test_{name}.py" for name in CONTRACT_TESTS),
    *("tests/contract/steps/test_map_items.py", "tests/contract/steps/test_step_waits.py"),
    *(f"tests/integration/publish/test_{name}.py" for name in INTEGRATION_TESTS),
    *("-m", "not slow"),
    *("-k", "not (cluster or rabbit or sqs or postgres)"),
)


def copy_repository() -> None:
    """Replace the copy with the working tree's files, except those that Git ignores."""
    command = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
    names = subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, text=True, check=True).stdout
    shutil.rmtree(COPY, ignore_errors=True)
    for name in names.split("\0"):
        if (ROOT / name).is_file():
            (COPY / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy2(ROOT / name, COPY / name)


def run_pytest(plugin: str, *options: str) -> int:
    environ = {**os.environ, "PYTHONPATH": f"{COPY / 'src'}{os.pathsep}{COPY / 'scripts'}"}
    command = [sys.executable, "-m", "pytest", "-p", plugin, "-p", "no:cacheprovider", *options, *SELECTION]
    return subprocess.run(command, cwd=COPY, env=environ, check=False).returncode


def main() -> int:
    parser = argparse.ArgumentParser(prog="mutation", description="Run the tests of a sample of mutants.")
    parser.add_argument("--mutants", type=int, default=40, metavar="N", help="the size of the sample")
    parser.add_argument("--seed", type=int, default=1, help="the seed of the sample")
    parser.add_argument("--cap", type=float, default=15, metavar="SECONDS", help="the time for each mutant")
    parser.add_argument(
        "--at", action="append", default=[], metavar="FILE:LINE", help="run this line's mutants instead"
    )
    options = parser.parse_args()
    if options.mutants < 1 or options.cap <= 0:
        parser.error("--mutants and --cap must be positive")
    copy_repository()
    status = run_pytest("mutation.recording")
    # A test that fails here is not used for any mutant.
    if status not in (pytest.ExitCode.OK, pytest.ExitCode.TESTS_FAILED, pytest.ExitCode.NO_TESTS_COLLECTED):
        return status
    return run_pytest("mutation.running", f"--mutation={json.dumps(vars(options))}")


if __name__ == "__main__":
    sys.exit(main())
