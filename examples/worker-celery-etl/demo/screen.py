"""Output and polling helpers for the demo."""

import subprocess
import sys
import time
from collections.abc import Callable
from typing import Any

from src.celery_app import app

PATIENCE_S = 120.0


def result(task_id: str) -> Any:
    """Wait for a workflow's last task and return its result."""
    return app.AsyncResult(task_id).get(timeout=PATIENCE_S)


def celeriac(*arguments: str) -> str:
    """Run a celeriac command and return its output."""
    command = [sys.executable, "-m", "celeriac", *arguments]
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout


def until[Value](condition: Callable[[], Value]) -> Value:
    """Poll `condition` until it returns a true value, and return that value. Exit on timeout."""
    deadline = time.monotonic() + PATIENCE_S
    while not (found := condition()):
        if time.monotonic() > deadline:
            sys.exit("timed out: see .celeriac/up.log")
        time.sleep(0.2)
    return found


def holds(claim: bool, words: str) -> None:
    """Print `words` if `claim` is true, and otherwise exit with an error."""
    if not claim:
        sys.exit(f"check failed: {words}")
    say(words)


def title(words: str) -> None:
    """Print a section heading."""
    print(f"\n== {words}", flush=True)


def say(words: str) -> None:
    """Print indented text under the current heading."""
    for line in words.splitlines():
        print(f"   {line}", flush=True)
