"""Compares schedulers with many schedules: `python -m benchmarks.features.beats`."""

import json
import os
import signal
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from itertools import count
from pathlib import Path
from typing import NamedTuple

import click
import psutil
from redis import Redis

from benchmarks.__main__ import load_when_quiet
from benchmarks.publishing import report
from benchmarks.publishing.publish import publish_results
from benchmarks.tuned.systems import PROGRAMS
from servers.redis_server import RedisServer, running_redis

LARGE_COUNT, LARGEST_COUNT = 10_000, 100_000
BASELINE_COUNT, DUE_COUNT = 501, 500
FEW_COUNT, BURST_COUNT = 10, 10_000
_ROOT = Path(__file__).resolve().parents[2]
# The duration of the idle measurement, and the timeout for each step.
_IDLE_S, _STEP_TIMEOUT_S = 3.0, 120.0

PLAN = """\
[celeriac]
name = "bench"
broker = "{broker}"
state = "sqlite:///records.db"

[queues.default]
[queues.due]
[queues.probe]

[pools.web]
queues = ["default", "due", "probe"]
"""


class SchedulerUnderTest(NamedTuple):
    """A scheduler to benchmark.

    Attributes:
        kind: The BENCH_BEAT value for `benchmarks.apps.beats`.
        counts: The numbers of schedules to measure.
        each_ms: The startup time allowed per schedule.
    """

    name: str
    kind: str
    counts: tuple[int, ...] = (LARGE_COUNT,)
    scheduler: str = ""
    each_ms: float = 0.2

    @property
    def is_stored(self) -> bool:
        """Whether it reads its schedules from a database."""
        return self.kind not in ("stock", "ours")

    def starts_within_s(self, schedules: int) -> float:
        """Return the time allowed for startup and the idle measurement, scaled up on a busy machine."""
        busy = max(1.0, os.getloadavg()[0] / len(os.sched_getaffinity(0)) / 2)
        return busy * (8 + 2 * self.is_stored + _IDLE_S + schedules * self.each_ms / 1000)

    @property
    def command(self) -> list[str]:
        if not self.scheduler:
            return [str(PROGRAMS / "celeriac"), "-A", "benchmarks.apps.beats:app", "beat"]
        arguments = f"-A benchmarks.apps.beats beat -S {self.scheduler} -l WARNING -s schedule"
        return [str(PROGRAMS / "celery"), *arguments.split()]


BEATS = (
    SchedulerUnderTest(
        "Celery's beat, schedules in code", "stock", scheduler="celery.beat:PersistentScheduler", each_ms=1.0
    ),
    SchedulerUnderTest("RedBeat", "redbeat", (LARGE_COUNT, LARGEST_COUNT), "redbeat.RedBeatScheduler"),
    SchedulerUnderTest(
        "django-celery-beat's DatabaseScheduler",
        "stock-django",
        scheduler="django_celery_beat.schedulers:DatabaseScheduler",
        each_ms=1.0,
    ),
    SchedulerUnderTest("Celeriac, schedules in code", "ours", (LARGE_COUNT, LARGEST_COUNT)),
    SchedulerUnderTest("Celeriac, django-celery-beat's tables", "ours-django", (LARGE_COUNT, LARGEST_COUNT)),
)

STORING_BEATS = (
    SchedulerUnderTest("Celeriac, stored schedules", "ours-stored", (LARGEST_COUNT,), each_ms=0.1),
    BEATS[1]._replace(counts=(LARGEST_COUNT,), each_ms=0.04),
    # It loads every row at startup, so 100,000 would take too long.
    BEATS[2]._replace(counts=(BURST_COUNT + 1,), each_ms=0.5),
)


class SchedulerMeasurements(NamedTuple):
    """The measurements for one scheduler and number of schedules."""

    name: str
    schedules: int
    figures: dict[str, float]


def measure_beat(beat: SchedulerUnderTest, schedules: int, directory: Path) -> dict[str, float]:
    """Run one scheduler and measure it.

    Returns:
        `start_s` and `start_cpu_s`: the elapsed and CPU time until the last schedule's task is sent.
        `mb`: the memory at that time. With `BASELINE_COUNT` schedules, this is the only measurement.
        `idle`: the fraction of a core used while one schedule is due every second.
        `due_s`: the delay of the last of 500 schedules that are due together.
        `stop_s`: the shutdown time.

    Raises:
        TimeoutError: If a step times out. The message includes the end of the scheduler's log.
    """
    (directory / "redis").mkdir()
    with running_redis(directory / "redis") as redis, Redis.from_url(redis.url) as client:
        environ = _scheduler_environ(beat, schedules, directory, redis)
        if beat.is_stored:
            _store_schedules("rest", directory, environ | _due_time_environ(0))
        due = _due_time_environ(beat.starts_within_s(schedules))
        if beat.is_stored:
            _store_schedules("due", directory, environ | due)
        started = time.monotonic()
        with _running(beat, directory, environ | due) as process:
            return _measure_process(
                process, client, started, int(due["BENCH_DUE_AT"]), schedules == BASELINE_COUNT
            )


@contextmanager
def _running(beat: SchedulerUnderTest, directory: Path, environ: dict[str, str]) -> Iterator[psutil.Popen]:
    """Run a scheduler, and kill it after the block."""
    with (directory / "beat.log").open("ab") as log:
        process = psutil.Popen(beat.command, cwd=directory, env=environ, stdout=log, stderr=log)
        try:
            yield process
        except TimeoutError as error:
            log_tail = (directory / "beat.log").read_text(errors="replace")[-2000:]
            schedules = environ["BENCH_SCHEDULES"]
            raise TimeoutError(f"{beat.name}, {schedules} schedules: {error}\n{log_tail}") from None
        finally:
            with suppress(psutil.NoSuchProcess):
                process.kill()
            process.wait()


def measure_failover(beat: SchedulerUnderTest, schedules: int, directory: Path) -> dict[str, float]:
    """Run a scheduler with stored schedules, and replace it while it sends 10,000 that are due together.

    Returns:
        `idle`: as for `measure_beat`. With `FEW_COUNT` schedules, this is the only measurement.
        `sent`, `repeated`: the schedules that were sent within a minute of their time, and the duplicates.
        `all_s`: the delay of the last schedule, if all were sent.
    """
    (directory / "redis").mkdir()
    burst = 0 if schedules == FEW_COUNT else BURST_COUNT
    with running_redis(directory / "redis") as redis, Redis.from_url(redis.url) as client:
        environ = _scheduler_environ(beat, schedules, directory, redis) | {"BENCH_DUE": str(burst)}
        _store_schedules("rest", directory, environ | _due_time_environ(0))
        environ |= _due_time_environ(beat.starts_within_s(schedules) + 2)
        _store_schedules("due", directory, environ)
        due_at = int(environ["BENCH_DUE_AT"])
        with _running(beat, directory, environ) as process:
            _wait_until(lambda: client.llen("probe"), "the scheduler sent no task")
            if burst and time.time() > due_at - _IDLE_S - 1:
                raise TimeoutError("startup ended too close to the due time")
            time.sleep(due_at - _IDLE_S - 1 - time.time() if burst else 0.5)
            idle = _measure_idle(process)
            if not burst:
                return {"idle": idle}
            _wait_until(lambda: client.llen("due") >= burst // 10 or time.time() > due_at + 5, "")
        names: list[str] = []
        with _running(beat, directory, environ):
            while len(set(names)) < burst and time.time() < due_at + 60:
                time.sleep(0.1)
                names += [json.loads(it)["headers"]["argsrepr"] for it in client.rpop("due", burst) or ()]
        figures = {"idle": idle, "sent": len(set(names)), "repeated": len(names) - len(set(names))}
        return figures | ({"all_s": time.time() - due_at} if figures["sent"] == burst else {})


def measure_failovers(only: str = "") -> list[dict[str, object]]:
    """Measure each scheduler that stores schedules, with few and with many."""
    rows: list[dict[str, object]] = []
    for beat in STORING_BEATS:
        if only.lower() in beat.name.lower():
            few = _measure_in_scratch_directory(beat, FEW_COUNT, measure_failover)
            many = _measure_in_scratch_directory(beat, beat.counts[0], measure_failover)
            rows.append({"name": beat.name, "schedules": beat.counts[0], "idle_few": few["idle"], **many})
            click.echo(rows[-1])
    return rows


def _measure_idle(process: psutil.Popen) -> float:
    before_s = sum(process.cpu_times()[:2])
    time.sleep(_IDLE_S)
    return float(sum(process.cpu_times()[:2]) - before_s) / _IDLE_S


def _measure_process(
    process: psutil.Popen, client: Redis, started: float, due_at: int, is_baseline: bool
) -> dict[str, float]:
    _wait_until(lambda: client.llen("probe"), "the scheduler sent no task")
    start_s = time.monotonic() - started
    if is_baseline:
        return {"mb": process.memory_info().rss / 1e6}
    if time.time() > due_at - _IDLE_S - 1:
        raise TimeoutError(f"startup took {start_s:.0f} s, which is too close to the due time")
    mb = process.memory_info().rss / 1e6
    start_cpu_s = sum(process.cpu_times()[:2])
    idle = _measure_idle(process)
    time.sleep(max(0.0, due_at - 0.1 - time.time()))
    client.delete("due")
    _wait_until(lambda: client.llen("due") >= DUE_COUNT, f"fewer than {DUE_COUNT} due tasks were sent")
    due_s = time.time() - due_at
    stopped = time.monotonic()
    process.send_signal(signal.SIGTERM)
    process.wait(_STEP_TIMEOUT_S)
    stop_s = time.monotonic() - stopped
    return {
        "start_s": start_s, "start_cpu_s": start_cpu_s, "mb": mb, "idle": idle, "due_s": due_s, "stop_s": stop_s
    }  # fmt: skip


def _wait_until(done: Callable[[], object], timeout_message: str) -> None:
    deadline = time.monotonic() + _STEP_TIMEOUT_S
    while not done():
        if time.monotonic() > deadline:
            raise TimeoutError(timeout_message)
        time.sleep(0.01)


def _scheduler_environ(
    beat: SchedulerUnderTest, schedules: int, directory: Path, redis: RedisServer
) -> dict[str, str]:
    plan = directory / "celeriac.toml"
    plan.write_text(PLAN.format(broker=redis.url))
    return {
        **os.environ,
        "PYTHONPATH": os.pathsep.join((str(_ROOT), str(_ROOT / "src"))),
        "CELERY_LOGLEVEL": "WARNING",
        "BENCH_REDIS": redis.url.removesuffix("/0"),
        "BENCH_PLAN": str(plan),
        "CELERIAC_PLAN": str(plan),
        "BENCH_BEAT": beat.kind,
        "BENCH_SCHEDULES": str(schedules),
    }


def _due_time_environ(ahead_s: float) -> dict[str, str]:
    """Choose the 500 schedules' due time and an interval that divides it."""
    for due_at in count(int(time.time() + ahead_s) + 1):
        for every in range(90, 600):
            if due_at % every == 0:
                return {"BENCH_DUE_AT": str(due_at), "BENCH_EVERY": str(every)}
    raise AssertionError("unreachable")


def _store_schedules(part: str, directory: Path, environ: dict[str, str]) -> None:
    command = [str(PROGRAMS / "python"), "-m", "benchmarks.apps.beats", part]
    subprocess.run(command, env=environ, cwd=directory, check=True)


def measure_beats(only: str = "") -> list[SchedulerMeasurements]:
    """Measure each scheduler at each of its schedule counts.

    A baseline run with few schedules is subtracted to find the memory per schedule.
    """
    rows = []
    for beat in BEATS:
        if only.lower() not in beat.name.lower():
            continue
        baseline = _measure_in_scratch_directory(beat, BASELINE_COUNT)
        for schedules in beat.counts:
            try:
                figures = _measure_in_scratch_directory(beat, schedules)
            except TimeoutError as error:
                if beat.kind.startswith("ours"):
                    raise
                click.echo(f"failed: {error}")
                continue
            bytes_per_schedule = (figures["mb"] - baseline["mb"]) * 1e6 / (schedules - BASELINE_COUNT)
            rows.append(
                SchedulerMeasurements(beat.name, schedules, figures | {"bytes_each": bytes_per_schedule})
            )
            click.echo(
                f"{beat.name}, {schedules:,}: "
                + ", ".join(f"{k} {v:.2f}" for k, v in rows[-1].figures.items())
            )
    return rows


def _measure_in_scratch_directory(
    beat: SchedulerUnderTest, schedules: int, measure: Callable[..., dict[str, float]] = measure_beat
) -> dict[str, float]:
    (_ROOT / "build").mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="bench-", dir=_ROOT / "build") as directory:
        return measure(beat, schedules, Path(directory))


@click.command()
@click.option(
    "--only", default="", metavar="TEXT", help="Only beats whose name contains this; writes no result file."
)
@click.option("--stored", is_flag=True, help="Measure stored schedules and a failover.")
@click.option("--loaded", is_flag=True, help="Measure even if the machine is busy.")
def main(only: str, stored: bool, loaded: bool) -> None:
    """Measure beats with many schedules. A complete run saves and publishes its measurements."""
    environment = report.describe_machine(load_when_quiet(loaded=loaded, load_now=lambda: os.getloadavg()[0]))
    if stored:
        kind, rows = "failovers", measure_failovers(only)
    else:
        environment["unit"] = "seconds, MB, bytes; idle: share of a core"
        kind = "beats"
        rows = [{"name": name, "schedules": size, **figures} for name, size, figures in measure_beats(only)]
    if not only:
        publish_results(report.write_run(kind, {**environment, "beats": rows}))


if __name__ == "__main__":
    main()
