"""`manage.py load_test`: send many chains to the running pools, then print `celeriac stats`."""

import json
import subprocess
import sys
import time
from typing import Any

from celery.exceptions import TimeoutError as ResultTimeout
from django.conf import settings
from django.core.management.base import BaseCommand, CommandError, CommandParser

from gallery.chains import picture

_RECORDED_WITHIN_S = 60.0


class Command(BaseCommand):
    """Needs running workers and a recorder, such as those of `make up`."""

    help = "Load the running pools, then print each task's statistics and the recommended pool settings."

    def add_arguments(self, parser: CommandParser) -> None:
        """Add the size of the load and the time limit."""
        parser.add_argument("--count", type=int, default=40, help="the number of chains (40)")
        parser.add_argument("--detail", type=int, default=3, help="the detail of heavy_task (3)")
        parser.add_argument(
            "--within", type=float, default=300.0, help="seconds to wait for all chains (300)"
        )

    def handle(self, *, count: int, detail: int, within: float, **_: Any) -> None:
        """Send the chains, wait until they are recorded, and print the statistics of the last hour.

        Raises:
            CommandError: If the chains do not finish in time, or are not recorded.
        """
        started_at, started = time.time(), time.monotonic()
        results = [picture(detail).delay() for _ in range(count)]
        sent_s = time.monotonic() - started
        for result in results:
            try:
                result.get(timeout=max(started + within - time.monotonic(), 0.1))
            except ResultTimeout as error:
                raise CommandError(f"not all of {count} chains finished within {within:g} s") from error
        done_s = time.monotonic() - started
        self.stdout.write(
            f"{count} chains sent in {sent_s:.2f} s and finished after {done_s:.2f} s: "
            f"{count / done_s:.1f} chains per second\n\n"
        )
        _wait_until_recorded({step.id for result in results for step in (result.parent, result)}, started_at)
        self.stdout.write(_celeriac("stats", "--period", "hour"))


def _wait_until_recorded(task_ids: set[str], started_at: float) -> None:
    deadline = time.monotonic() + _RECORDED_WITHIN_S
    while True:
        since = f"{time.time() - started_at + 60:.0f}s"
        runs = _celeriac("runs", "--state", "succeeded", "--since", since, "--limit", "100000", "--json")
        missing = task_ids - {run["task_id"] for run in json.loads(runs)}
        if not missing:
            return
        if time.monotonic() > deadline:
            raise CommandError(
                f"{len(missing)} of {len(task_ids)} runs were not recorded. Is a recorder running?"
            )
        time.sleep(1)


def _celeriac(*arguments: str) -> str:
    command = [sys.executable, "-m", "celeriac", *arguments]
    finished = subprocess.run(command, cwd=settings.BASE_DIR, capture_output=True, text=True, check=False)
    if finished.returncode:
        raise CommandError(finished.stderr.strip())
    return finished.stdout
