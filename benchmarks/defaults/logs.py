"""What `[records] logs` costs per task in ordinary use, for tasks that log no line and ten lines.

python -m benchmarks.defaults.logs [ROUNDS]
"""

import sqlite3
import statistics
import sys
import time
from collections import defaultdict
from contextlib import closing
from dataclasses import replace
from pathlib import Path

from benchmarks.defaults import ordinary, systems
from benchmarks.defaults.servers import SharedServers
from benchmarks.defaults.single import running_pair
from benchmarks.harness.processes import cpu_time_s, running_processes

ROUNDS, LINES = 3, (0, 10)
#: The time in which the recorder receives and stores the last events.
_RECORDED_AFTER_S = 1.5
_HISTORY = next(system for system in systems.SYSTEMS if system.key == "history")


def size_of(database: Path) -> int:
    """Return the size of an SQLite database, including the pages that are still in its log."""
    with closing(sqlite3.connect(database)) as connection:
        query = "SELECT page_count * page_size FROM pragma_page_count, pragma_page_size"
        return int(connection.execute(query).fetchone()[0])


def measure(lines: int, *, keeps_logs: bool) -> dict[str, float]:
    """Return the CPU time of the worker and the recorder, and the size of the stored data, for one task."""
    system = replace(_HISTORY, plan=f"{_HISTORY.plan}logs = {str(keeps_logs).lower()}\n")
    variables = {"BENCH_WAIT_S": str(ordinary.WAIT_S), "BENCH_LOG_LINES": str(lines)}
    recorder = systems.installed_command(("celeriac", "recorder"))
    with (
        systems.prepared_system(system, SharedServers(), **variables) as setup,
        running_processes([recorder], setup.directory, setup.environ) as recorder_pids,
        running_pair(system, setup) as sender,
    ):
        database = setup.directory / ".celeriac" / "records.db"

        def totals_after(count: int) -> dict[str, float]:
            ordinary.run_steadily(sender, count)
            time.sleep(_RECORDED_AFTER_S)
            return {
                "worker_ms": cpu_time_s([sender.worker_pid]) * 1000,
                "recorder_ms": cpu_time_s(recorder_pids) * 1000,
                "database_bytes": size_of(database),
            }

        totals_after(1)
        before, after = totals_after(ordinary.WARM_UP_TASKS), totals_after(ordinary.TASKS)
        with closing(sqlite3.connect(database)) as records:
            newest = "SELECT history FROM runs WHERE state = 'succeeded' ORDER BY seen_at DESC LIMIT ?"
            histories = [history for (history,) in records.execute(newest, [ordinary.TASKS])]
    if sum('"logs":' in history for history in histories) != ordinary.TASKS * (keeps_logs and lines > 0):
        raise RuntimeError("the history does not have the logs that the plan asks for")
    costs = {name: (after[name] - before[name]) / ordinary.TASKS for name in after}
    return costs | {"history_bytes": statistics.mean(map(len, histories))}


def main(rounds: int) -> None:
    """Print the median and the range of each figure. The configurations alternate within each round."""
    figures: defaultdict[tuple[int, bool, str], list[float]] = defaultdict(list)
    for _ in range(rounds):
        for lines in LINES:
            for keeps_logs in (False, True):
                for name, value in measure(lines, keeps_logs=keeps_logs).items():
                    figures[lines, keeps_logs, name].append(value)
    for (lines, keeps_logs, name), values in figures.items():
        spread = f"{statistics.median(values):.2f} ({min(values):.2f} to {max(values):.2f})"
        print(f"{lines:>2} lines, logs {'on' if keeps_logs else 'off':<3} {name:<14} {spread}")


if __name__ == "__main__":
    main(int(sys.argv[1]) if len(sys.argv) > 1 else ROUNDS)
