"""Measures the CPU time and the server's requests of a block, in the process that sends the work."""

import itertools
import os
import time
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path

import psutil
import psycopg
import redis

from benchmarks.harness import ticks
from benchmarks.harness.processes import cpu_time_s, suspended, wait_until_idle


class Meter:
    """Observes the sender, the worker and the server of one system.

    Attributes:
        figures: The CPU time in ms and the requests of the latest measured block.
    """

    def __init__(self, worker_pid: int, server_pid: int) -> None:
        self.figures: dict[str, float] = {}
        self._worker_pid = worker_pid
        self._server_pid = server_pid
        self._ticks = Path(os.environ["BENCH_TICKS"])
        self._expected_runs = 0
        self._numbers = itertools.count()
        url = os.environ["BENCH_BROKER_URL"]
        if url.startswith("redis"):
            self._server = redis.Redis.from_url(url)
        else:
            self._server = psycopg.connect(url, autocommit=True)
            self._server.execute("CREATE EXTENSION pg_stat_statements")

    def new_customers(self, count: int) -> list[str]:
        """Return keys that no earlier case has used."""
        return [f"customer-{next(self._numbers)}" for _ in range(count)]

    def backlog(self) -> AbstractContextManager[None]:
        """Keep the worker from starting the tasks that the block sends."""
        return suspended([self._worker_pid])

    def wait_for_runs(self, count: int) -> None:
        """Wait until tasks have called `tick` this many more times, and the worker has finished its bookkeeping."""
        self._expected_runs += count
        ticks.wait_for(self._ticks, self._expected_runs, distinct=False)
        wait_until_idle([self._worker_pid])

    @contextmanager
    def measured(self) -> Iterator[None]:
        """Set `figures` to the cost of the block.

        Raises:
            RuntimeError: If more tasks have run than the case has waited for.
        """
        requests_before = self._count_requests()
        cpu_before_s = self._read_cpu_time_s()
        yield
        self.figures = {
            "ms": (self._read_cpu_time_s() - cpu_before_s) * 1000,
            "requests": self._count_requests() - requests_before,
        }
        runs = ticks.read(self._ticks).finished
        if runs != self._expected_runs:
            raise RuntimeError(f"{runs} tasks have run instead of {self._expected_runs}")

    def _read_cpu_time_s(self) -> float:
        # PostgreSQL has a process for each connection, whose time passes to its parent when it exits.
        server = psutil.Process(self._server_pid).cpu_times()
        exited_s = server.children_user + server.children_system
        return time.process_time() + cpu_time_s([self._worker_pid, self._server_pid]) + exited_s

    def _count_requests(self) -> int:
        if isinstance(self._server, redis.Redis):
            return self._server.info("stats")["total_reads_processed"]
        [(statements,)] = self._server.execute("SELECT sum(calls) FROM pg_stat_statements")
        return int(statements)
