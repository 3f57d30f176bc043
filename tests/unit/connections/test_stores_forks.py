"""SQLite across forks: a pool forks its processes whatever other threads do with their files."""

import os
import signal
import threading
from pathlib import Path

import pytest

from celeriac.backends.sqlite_file import SQLiteResultsDatabase

FORKS = 20
#: much of SQLite's own memory, taken and given back, which its locks guard
BUSY = """
    WITH RECURSIVE numbers(x) AS (SELECT 1 UNION ALL SELECT x + 1 FROM numbers WHERE x < 3000)
    SELECT count(DISTINCT x || printf('%d', x)) FROM numbers
"""


@pytest.mark.slow
def test_a_child_forked_while_other_threads_are_inside_sqlite_can_use_the_file(tmp_path: Path) -> None:
    results = SQLiteResultsDatabase(tmp_path / "results.db")
    over = threading.Event()

    def work() -> None:
        while not over.is_set():
            with results.autocommit_executor() as execute:
                execute(BUSY).fetchall()
        results.close()

    threads = [threading.Thread(target=work, daemon=True) for _ in range(2)]
    for thread in threads:
        thread.start()
    try:
        ends = [_fork_and_read(results) for _ in range(FORKS)]
    finally:
        over.set()
        for thread in threads:
            thread.join()
    results.close()
    assert ends == [0] * FORKS


def test_process_can_fork_inside_its_own_statement(tmp_path: Path) -> None:
    results = SQLiteResultsDatabase(tmp_path / "results.db")
    with results.autocommit_executor():
        assert _fork_and_read(results, forks=1) == 0
    results.close()


def _fork_and_read(results: SQLiteResultsDatabase, forks: int = 0) -> int:
    """Read in a child that gives up after a minute, and has children of its own; say how it ended."""
    child = os.fork()
    if child == 0:
        signal.alarm(60)
        with results.autocommit_executor() as execute:
            execute("SELECT count(*) FROM sqlite_master").fetchall()
        os._exit(_fork_and_read(results, forks - 1) if forks else 0)
    return os.waitpid(child, 0)[1]
