"""The systems that are compared on PostgreSQL. Each has two worker processes and a database of its own."""

import subprocess
import sys
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from importlib.metadata import distributions
from pathlib import Path
from typing import Any

import psutil
import psycopg

from benchmarks.harness.processes import cpu_time_s, scratch_directory
from benchmarks.publishing import report
from benchmarks.tuned.runner import BenchmarkRunner
from benchmarks.tuned.systems import PROGRAMS, SystemUnderTest
from servers.postgres_server import DURABLE, PostgresServer, running_postgres

_PACKAGES = ("psycopg", "procrastinate", "pgqueuer", "asyncpg", "dbos")

PLAN = """\
[celeriac]
name = "bench"
broker = "{url}"

[queues.default]

[pools.main]
queues = ["default"]
executor = "processes"
concurrency = 2
prefetch = 100

[pools.solo]
queues = ["default"]
executor = "solo"
prefetch = 100
"""


@dataclass(frozen=True)
class PostgresSystem:
    """A task queue on PostgreSQL.

    Attributes:
        install: The command that creates its tables, if it needs one.
    """

    system: SystemUnderTest
    stores_results: bool = False
    install: tuple[str, ...] = ()


def celeriac_worker(pool: str) -> tuple[str, ...]:
    return (str(PROGRAMS / "celeriac"), "-A", "benchmarks.apps.ours:app", "worker", pool)


def _celeriac_system(*, stores_results: bool) -> PostgresSystem:
    name = f"Celeriac, results {'stored' if stores_results else 'ignored'}"
    return PostgresSystem(SystemUnderTest(name, "ours", (celeriac_worker("main"),), 20_000), stores_results)


def _pgqueuer_system(name: str, batch_size: int) -> PostgresSystem:
    worker = (sys.executable, "-m", "benchmarks.apps.with_pgqueuer", str(batch_size))
    system = SystemUnderTest(name, "with_pgqueuer", (worker, worker), 12_000)
    return PostgresSystem(system, install=(str(PROGRAMS / "pgq"), "install"))


def _procrastinate_system() -> PostgresSystem:
    program = (
        str(PROGRAMS / "procrastinate"),
        "--app=benchmarks.apps.with_procrastinate.app",
        "--log-level=warning",
    )
    worker = (*program, "worker", "--concurrency=10")
    system = SystemUnderTest("procrastinate, concurrency 10", "with_procrastinate", (worker, worker), 2_000)
    return PostgresSystem(system, install=(*program, "schema", "--apply"))


STORED, IGNORED = _celeriac_system(stores_results=True), _celeriac_system(stores_results=False)
PGQUEUER = _pgqueuer_system("pgqueuer", 10)
# The default batch is 10. This one matches Celeriac's prefetch.
PGQUEUER_TUNED = _pgqueuer_system("pgqueuer, batches of 100", 100)
PROCRASTINATE = _procrastinate_system()
SYSTEMS = (STORED, IGNORED, PGQUEUER, PGQUEUER_TUNED, PROCRASTINATE)


def running_server() -> AbstractContextManager[PostgresServer]:
    """Run a server with PostgreSQL's default settings, on a disk. /tmp is often in memory, where fsync is free."""
    return running_postgres(DURABLE, Path("/var/tmp"))


@contextmanager
def open_runner(entry: PostgresSystem, server: PostgresServer) -> Iterator[BenchmarkRunner]:
    """Yield a runner on a new database. Drop the database afterwards, so that its vacuum affects no other system."""
    url = server.new_database()
    name = url.rpartition("/")[2]
    with scratch_directory() as directory:
        plan = directory / "celeriac.toml"
        plan.write_text(PLAN.format(url=url))
        environ = {
            "BENCH_POSTGRES": url,
            "BENCH_PLAN": str(plan),
            "BENCH_STORED": str(int(entry.stores_results)),
            "BENCH_TICKS": str(directory / "ticks"),
            "CELERIAC_PLAN": str(plan),
            "CELERY_LOGLEVEL": "WARNING",
            # pgqueuer's command line reads libpq's variables.
            "PGHOST": "127.0.0.1",
            "PGPORT": str(server.port),
            "PGUSER": "postgres",
            "PGDATABASE": name,
        }
        runner = BenchmarkRunner(entry.system, directory, environ)
        if entry.install:
            subprocess.run(entry.install, env=runner.environ, check=True, capture_output=True)
        yield runner
    with psycopg.connect(server.url, autocommit=True) as connection:
        connection.execute(f"DROP DATABASE {name} WITH (FORCE)")


def server_cpu_s(pid: int) -> float:
    """Return the CPU time of a server, including that of children that have exited, such as vacuum workers."""
    times = psutil.Process(pid).cpu_times()
    return cpu_time_s([pid]) + times.children_user + times.children_system


def describe_environment(server: PostgresServer, load: float) -> dict[str, Any]:
    """Describe the machine, the software versions and the server's durability settings."""
    environment = report.describe_machine(load)
    with psycopg.connect(server.url) as connection:
        query = "SELECT name, setting FROM pg_settings WHERE name = ANY(%s)"
        environment["server"] = dict(connection.execute(query, (["server_version", *DURABLE],)).fetchall())
        major, minor = divmod(connection.info.server_version, 10_000)
    environment["versions"]["postgresql"] = f"{major}.{minor}"
    environment["versions"] |= {
        package.name: package.version for package in distributions() if package.name in _PACKAGES
    }
    return environment
