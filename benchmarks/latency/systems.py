"""The systems in the table of latency, and the measurement of one of them."""

import subprocess
import sys
from contextlib import ExitStack
from dataclasses import replace

from benchmarks.defaults.servers import SharedServers
from benchmarks.defaults.systems import DefaultConfigSystem, installed_command, prepared_system
from benchmarks.harness import ticks
from benchmarks.harness.latency_proxy import adding_latency
from benchmarks.harness.processes import running_processes
from benchmarks.latency import LIMIT, ROUND_TRIP_S, SLOTS

TASKS = 600
#: The share of the backlog at each end that is not timed, because slots are starting or running out of tasks.
_UNTIMED_SHARE = 0.15
_APPS = "benchmarks.latency"
_REDIS = "BENCH_REDIS_URL"
_POSTGRES = "BENCH_BROKER_URL"
_LIMIT_POLICY = f"\n[tasks.work]\nconcurrency = {LIMIT}\n"


def _celeriac(key: str, name: str, broker: str, coordination: str) -> DefaultConfigSystem:
    plan = f"""\
[celeriac]
app = "{_APPS}.with_celery:app"
broker = "${{{broker}}}"
coordination = "${{{coordination}}}"

[queues.default]

[pools.web]
queues = ["default"]
concurrency = {SLOTS}
"""
    return DefaultConfigSystem(
        key,
        name,
        command=("celeriac", "worker", "web"),
        plan=plan,
        server="postgresql" if coordination == _POSTGRES else None,
    )


#: It has no limit across workers.
STOCK = DefaultConfigSystem(
    "celery",
    "Stock Celery",
    command=("celery", "-A", f"{_APPS}.with_celery", "worker", f"--concurrency={SLOTS}"),
)
SYSTEMS = (
    _celeriac("redis", "Celeriac on Redis", _REDIS, _REDIS),
    STOCK,
    DefaultConfigSystem(
        "dramatiq",
        "dramatiq",
        "with_dramatiq",
        ("dramatiq", f"{_APPS}.with_dramatiq", "--processes=2", f"--threads={SLOTS // 2}"),
    ),
    _celeriac("production", "Celeriac on Redis, with limits on PostgreSQL", _REDIS, _POSTGRES),
    _celeriac("postgres", "Celeriac on PostgreSQL", _POSTGRES, _POSTGRES),
    DefaultConfigSystem(
        "procrastinate",
        "procrastinate",
        "with_procrastinate",
        ("procrastinate", f"--app={_APPS}.with_procrastinate.app", "worker", f"--concurrency={SLOTS}"),
        server="postgresql",
    ),
    DefaultConfigSystem(
        "dbos", "DBOS", "with_dbos", ("python", "-m", f"{_APPS}.with_dbos"), server="postgresql"
    ),
)


def measure_with_latency(
    system: DefaultConfigSystem, servers: SharedServers, scale: float
) -> dict[str, float]:
    """Return the tasks per second without a limit (`free`), and with one (`limited`) if the system has any."""
    count = int(TASKS * scale)
    rates = {"free": _drain_backlog(system, servers, count)}
    if system.plan:
        rates["limited"] = _drain_backlog(replace(system, plan=system.plan + _LIMIT_POLICY), servers, count)
    elif system is not STOCK:
        rates["limited"] = _drain_backlog(replace(system, variables={"BENCH_LIMITED": "1"}), servers, count)
    return rates


def _drain_backlog(system: DefaultConfigSystem, servers: SharedServers, count: int) -> float:
    with prepared_system(system, servers) as (directory, environ, _), ExitStack() as proxies:
        for name in (_REDIS, _POSTGRES):
            environ[name] = proxies.enter_context(adding_latency(environ[name], ROUND_TRIP_S))
        send = [sys.executable, "-c", f"from {_APPS}.{system.app} import send; send(range({count}))"]
        sender = subprocess.run(send, cwd=directory, env=environ, capture_output=True, text=True, check=False)
        if sender.returncode:
            raise RuntimeError(f"{system.name} could not send its tasks:\n{sender.stderr}")
        untimed = int(count * _UNTIMED_SHARE)
        with running_processes([installed_command(system.command)], directory, environ):
            start = ticks.wait_for(directory / "ticks", untimed)
            end = ticks.wait_for(directory / "ticks", count - untimed)
            runs = ticks.wait_for(directory / "ticks", count).finished
    if system.plan and runs > count:
        raise RuntimeError(f"{system.name} ran a task twice although no process crashed")
    return (end.finished - start.finished) / (end.last - start.last)
