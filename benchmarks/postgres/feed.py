"""The sender of the snapshot benchmark. It keeps a fixed backlog until it is stopped, so the worker sets the rate."""

import os
import time
from pathlib import Path

from benchmarks.apps import BULK, ours
from benchmarks.harness import ticks

BACKLOG = 5_000


def main() -> None:
    directory, sent = Path(os.environ["BENCH_TICKS"]), 0
    while True:
        if sent - ticks.read(directory).finished >= BACKLOG:
            time.sleep(0.05)
            continue
        ours.in_bulk("noop", [(number % ticks.NUMBERS,) for number in range(sent, sent + BULK)])
        sent += BULK


if __name__ == "__main__":
    main()
