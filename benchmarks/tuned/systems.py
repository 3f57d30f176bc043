"""The benchmarked systems. Each has a module in `apps` and command lines for its workers."""

import sys
from dataclasses import dataclass
from pathlib import Path

from servers.redis_server import RedisServer

PROGRAMS = Path(sys.executable).parent
# saq has its own environment, because it and taskiq-redis require different redis-py versions.
SAQ_PROGRAMS = PROGRAMS.parents[1] / "saq" / "bin"

# The number of concurrent I/O-bound tasks across all of a system's worker processes.
NAPS_AT_ONCE = 1000


@dataclass(frozen=True)
class SystemUnderTest:
    """A task queue and its worker configuration.

    Attributes:
        app: The module in `benchmarks.apps`.
        workers: Worker commands for short tasks, with two slots in total or the system's default.
        tasks: The number of tasks per measurement, enough to take seconds to drain.
        nappers: Worker commands for I/O-bound tasks, with NAPS_AT_ONCE slots in total. Empty if unsuitable.
        sends_in_bulk: Whether the system can send tasks in bulk.
        is_embedded: Whether the broker and the results use SQLite files instead of Redis.
        loses: How the system loses tasks when a process is killed. Empty if it does not.
    """

    name: str
    app: str
    workers: tuple[tuple[str, ...], ...]
    tasks: int
    nappers: tuple[tuple[str, ...], ...] = ()
    sends_in_bulk: bool = False
    is_embedded: bool = False
    loses: str = ""
    programs: Path = PROGRAMS

    @property
    def python(self) -> str:
        return str(self.programs / "python")

    @property
    def is_ours(self) -> bool:
        return self.app == "ours"


def _program(name: str) -> str:
    return str(PROGRAMS / name)


def _stock_celery_system(*arguments: str) -> tuple[str, ...]:
    return (_program("celery"), "-A", "benchmarks.apps.stock", "worker", "-l", "WARNING", *arguments)


def _celeriac_system(pool: str, replica: int = 1) -> tuple[str, ...]:
    arguments = ("-A", "benchmarks.apps.ours:app", "worker", pool, "--replica", str(replica))
    return (_program("celeriac"), *arguments)


_PER_PROCESS = str(NAPS_AT_ONCE // 2)
_LOSES_FETCHED_MESSAGE = "a newly fetched message may be lost"


def _taskiq_system(*options: str) -> tuple[str, ...]:
    arguments = ("worker", "benchmarks.apps.with_taskiq:broker", "--workers", "2", "--log-level", "WARNING")
    return (_program("taskiq"), *arguments, *options)


def _saq_system() -> tuple[str, ...]:
    return (str(SAQ_PROGRAMS / "saq"), "benchmarks.apps.with_saq.settings", "--workers", "2")


def _dramatiq_system(threads: str) -> tuple[str, ...]:
    return (_program("dramatiq"), "benchmarks.apps.with_dramatiq", "-p", "2", "-t", threads)


def _huey_system(*options: str) -> tuple[str, ...]:
    return (_program("huey_consumer"), "benchmarks.apps.with_huey.huey", "-l", "/dev/null", *options)


STOCK = SystemUnderTest(
    "Celery, prefork 2",
    "stock",
    (_stock_celery_system("-P", "prefork", "-c", "2"),),
    4_000,
    nappers=tuple(
        _stock_celery_system("-P", "gevent", "-c", _PER_PROCESS, "-n", f"{name}@%h") for name in "ab"
    ),
    sends_in_bulk=True,
    loses=_LOSES_FETCHED_MESSAGE,
)
SYSTEMS = (
    STOCK,
    SystemUnderTest(
        "Celery, solo × 2",
        "stock",
        (_stock_celery_system("-P", "solo", "-n", "a@%h"), _stock_celery_system("-P", "solo", "-n", "b@%h")),
        4_000,
        sends_in_bulk=True,
        loses=_LOSES_FETCHED_MESSAGE,
    ),
    SystemUnderTest(
        "taskiq, streams, 2 processes",
        "with_taskiq",
        (_taskiq_system(),),
        8_000,
        nappers=(_taskiq_system("--max-async-tasks", _PER_PROCESS),),
        sends_in_bulk=True,
    ),
    SystemUnderTest(
        "saq, 2 processes",
        "with_saq",
        (_saq_system(),),
        8_000,
        nappers=(_saq_system(),),
        sends_in_bulk=True,
        programs=SAQ_PROGRAMS,
    ),
    SystemUnderTest(
        "dramatiq, 2 × 8 threads",
        "with_dramatiq",
        (_dramatiq_system("8"),),
        6_000,
        nappers=(_dramatiq_system(_PER_PROCESS),),
    ),
    SystemUnderTest(
        "huey, 2 processes",
        "with_huey",
        (_huey_system("-k", "process", "-w", "2"),),
        10_000,
        loses="running tasks are lost",
    ),
    SystemUnderTest(
        "Celeriac, solo × 2",
        "ours",
        (_celeriac_system("solo"), _celeriac_system("solo", 2)),
        20_000,
        sends_in_bulk=True,
    ),
    SystemUnderTest(
        "Celeriac, processes 2",
        "ours",
        (_celeriac_system("processes"),),
        20_000,
        nappers=(_celeriac_system("asyncio"), _celeriac_system("asyncio", 2)),
        sends_in_bulk=True,
    ),
    SystemUnderTest("Celeriac, prefork 2", "ours", (_celeriac_system("prefork"),), 6_000, sends_in_bulk=True),
    SystemUnderTest(
        "Celeriac on SQLite, solo × 2",
        "ours",
        (_celeriac_system("solo"), _celeriac_system("solo", 2)),
        10_000,
        sends_in_bulk=True,
        is_embedded=True,
    ),
)
# The published table omits these to keep the run short. `--only` selects them.
_OPTIONAL = ("Celery, solo × 2", "Celeriac, prefork 2", "Celeriac on SQLite, solo × 2")
PUBLISHED = tuple(system for system in SYSTEMS if system.name not in _OPTIONAL)

PLAN = """\
[celeriac]
name = "bench"
broker = "{broker}"
results = "{results}"
state = "sqlite:///records.db"

[queues.default]
{queue}

[pools.solo]
queues = ["default"]
prefetch = 100
executor = "solo"
replicas = 2
[pools.processes]
queues = ["default"]
prefetch = 100
executor = "processes"
concurrency = 2
[pools.prefork]
queues = ["default"]
prefetch = 100
executor = "prefork"
concurrency = 2
[pools.asyncio]
queues = ["default"]
executor = "asyncio"
concurrency = {naps}
replicas = 2
"""


def environ_of(
    system: SystemUnderTest,
    folder: Path,
    redis: RedisServer,
    *,
    stored: bool,
    broker: str = "",
    queue: str = "",
) -> dict[str, str]:
    """Return a system's environment variables. For Celeriac, also write the plan to `folder`.

    `broker` replaces Redis as the broker for Celery and Celeriac. `queue` is extra TOML for the plan's
    queue.
    """
    environ = {
        "BENCH_REDIS": redis.url.removesuffix("/0"),
        "BENCH_BROKER": broker,
        "BENCH_STORED": "1" if stored else "0",
        "BENCH_TICKS": str(folder / "ticks"),
        "BENCH_NAPPERS": "",
        # Disable per-task log lines.
        "CELERY_LOGLEVEL": "WARNING",
    }
    if system.is_ours:
        plan = folder / "celeriac.toml"
        sqlite_urls = ("sqlite:///broker.db", "sqlite:///results.db")
        default_broker, results = (
            sqlite_urls if system.is_embedded else (redis.database(0), redis.database(1))
        )
        plan.write_text(
            PLAN.format(broker=broker or default_broker, results=results, naps=NAPS_AT_ONCE // 2, queue=queue)
        )
        environ |= {"BENCH_PLAN": str(plan), "CELERIAC_PLAN": str(plan)}
    return environ
