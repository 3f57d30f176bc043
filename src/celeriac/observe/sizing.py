"""The pool settings that a measured workload suggests."""

import json
import math
import textwrap
from datetime import timedelta
from typing import Any

import msgspec

from celeriac.message.user_data import Public
from celeriac.plan import Pool, pool_with_profile_defaults
from celeriac.plan.cpus import cpu_count
from celeriac.plan.executors import executor_named
from celeriac.plan.tables.queues import ProfileName, Replicas
from celeriac.plan.workers import max_worker_concurrency
from celeriac.records.tally import AttemptTotals
from celeriac.units import format_duration, format_elapsed_seconds, format_size, parse_cpus

MIB = 2**20
MIN_ATTEMPTS = 10
#: Above this, memory and not CPU limits how many tasks fit on a host.
_LARGE_BYTES = 512 * MIB
#: A task this short does not delay others, even if it only computes.
_SHORT_S = 0.05
_MAX_PROCESSES_PER_CPU, _MAX_THREADS, _MAX_COROUTINES, _MAX_REPLICAS = 20, 100, 1000, 1000
#: A pool is not made smaller on the evidence of a shorter time, or to save only a few slots.
_MIN_OBSERVED_S, _MIN_SAVING = 1800.0, 0.3
_NOTE_WIDTH = 86


class PoolLoad(msgspec.Struct, frozen=True, kw_only=True):
    """What was observed about a pool's tasks.

    Attributes:
        totals: The finished attempts.
        slots: The slots that the recorded, waiting and running tasks need.
        observed_s: The time from the first attempt to the last.
        has_max_wait: Whether any of its queues has a `max_wait`.
        is_late: Whether one of its queues is late now, although it has workers.
        has_waited: Whether tasks have been waiting for a slot for long, now or earlier.
        longest_running_s: How long its oldest running task has been running, unless that task is stuck.
        time_limit_s: The highest hard time limit of the pool and its tasks, or 0 if there is none.
        has_coroutines: Whether some of its tasks are `async def` functions.
        caveats: Sentences about what could not be observed, or what more slots would not change.
    """

    totals: AttemptTotals
    slots: int = 1
    observed_s: float = 0.0
    has_max_wait: bool = False
    is_late: bool = False
    has_waited: bool = False
    longest_running_s: float = 0.0
    time_limit_s: float = 0.0
    has_coroutines: bool = False
    caveats: tuple[str, ...] = ()


class PoolAdvice(msgspec.Struct, frozen=True, kw_only=True):
    """Recommended settings for a pool. A value is None if the measurements that it needs are missing.

    Attributes:
        attempts: The number of attempts that the recommendation is based on.
        profile: The kind of work that its tasks do.
        concurrency: The slots per worker, or the maximum if the pool autoscales.
        replicas: The number of such workers, or the maximum if the pool scales them.
        child_memory_bytes: A value for `max_memory_per_child`.
        worker_memory_bytes: A value for `resources.memory`.
        grace_s: A value for `grace` that lets the longest attempt finish.
        settings: The keys to write into the pool's table. If there is too little data, it is empty, and the other
            attributes repeat the plan.
        notes: The reasons, as sentences.
    """

    pool: Public[str]
    attempts: int
    profile: Public[ProfileName | None]
    concurrency: int
    replicas: int
    child_memory_bytes: int | None
    worker_memory_bytes: int | None
    grace_s: int
    settings: Public[dict[str, Any]] = {}
    notes: Public[tuple[str, ...]] = ()

    @property
    def toml(self) -> str:
        """The settings as a table of the plan, followed by the reasons as comments."""
        name = self.pool if self.pool.replace("-", "_").isidentifier() else f'"{self.pool}"'
        settings = (f"{key} = {_toml_value(value)}" for key, value in self.settings.items())
        comments = (f"# {line}" for note in self.notes for line in textwrap.wrap(note, _NOTE_WIDTH))
        return "\n".join([f"[pools.{name}]", *settings, *comments])


def _toml_value(value: object) -> str:
    if isinstance(value, dict):
        return f"{{ {', '.join(f'{key} = {_toml_value(item)}' for key, item in value.items())} }}"
    return json.dumps(value)


def cpus_per_worker(pool: Pool) -> int:
    """Return the CPUs of one of a pool's workers: its limit, or else those of this host."""
    limit = parse_cpus(pool.resources.cpu) if pool.resources and pool.resources.cpu else None
    return math.ceil(limit) if limit else cpu_count()


def planned_slots(pool: Pool) -> int:
    """Return the most tasks that a pool can run at a time."""
    return _planned_concurrency(pool) * pool.replica_range.max


def _planned_concurrency(pool: Pool) -> int:
    return max_worker_concurrency(pool) or cpu_count()


def classify_work(pool: Pool, totals: AttemptTotals, *, has_coroutines: bool = False) -> ProfileName | None:
    """Return the kind of work that a pool's tasks do, or None if that was not measured."""
    if totals.memory_bytes > _LARGE_BYTES:
        return "ram"
    share = totals.cpu_share
    # A thread's coroutine computes in the thread of the event loop, where it is not measured.
    if share is None or (
        has_coroutines and executor_named(pool_with_profile_defaults(pool).executor).has_threads
    ):
        return None
    return "cpu" if share >= 0.5 and totals.active_s / totals.measured >= _SHORT_S else "io"


def recommend_pool_settings(name: str, pool: Pool, load: PoolLoad) -> PoolAdvice:
    """Recommend settings for a pool, with the reasons. With too little data, recommend nothing."""
    totals = load.totals
    if (timed := sum(totals.run.buckets.values())) < MIN_ATTEMPTS:
        late = ("A queue is late, so do not make the pool smaller.",) if load.is_late else ()
        return PoolAdvice(
            pool=name,
            attempts=totals.attempts,
            profile=None,
            concurrency=_planned_concurrency(pool),
            replicas=pool.replica_range.max,
            child_memory_bytes=None,
            worker_memory_bytes=None,
            grace_s=math.ceil(pool.grace.total_seconds()),
            notes=(
                f"Too little data: advice needs {MIN_ATTEMPTS} finished runs, and there are {timed}.",
                *late,
            ),
        )
    return _Adviser(pool, load).advise(name)


class _Adviser:
    """Chooses the settings of one pool, and collects the reasons."""

    def __init__(self, pool: Pool, load: PoolLoad) -> None:
        self._pool = pool
        self._load = load
        self._cpus = cpus_per_worker(pool)
        self._executor = executor_named(pool_with_profile_defaults(pool).executor)
        self._profile = classify_work(pool, load.totals, has_coroutines=load.has_coroutines)
        #: The GIL lets only one thread of a worker compute at a time.
        self._leaves_threads = self._profile == "cpu" and self._executor.has_threads
        self._settings: dict[str, Any] = {}
        self._notes: list[str] = []

    def advise(self, name: str) -> PoolAdvice:
        self._choose_executor()
        concurrency, replicas = self._choose_size()
        grace_s = self._choose_grace_s()
        child_bytes, worker_bytes = self._choose_memory(concurrency)
        return PoolAdvice(
            pool=name,
            attempts=self._load.totals.attempts,
            profile=self._profile,
            concurrency=concurrency,
            replicas=replicas,
            child_memory_bytes=child_bytes,
            worker_memory_bytes=worker_bytes,
            grace_s=grace_s,
            settings=self._settings,
            notes=(*self._notes, *self._load.caveats),
        )

    def _choose_executor(self) -> None:
        # A profile also selects an executor and a prefetch, so it is changed only where that is the point.
        if self._leaves_threads:
            self._settings |= {"profile": "cpu", "executor": "processes"}
            self._notes.append(
                "The tasks mostly compute. Threads take turns to do that because of the GIL, and processes do not."
            )
            return
        if self._profile == self._pool.profile:
            self._settings["profile"] = self._profile
        if self._profile is None:
            self._notes.append(
                "The CPU time of these tasks is not measured. If a worker keeps one CPU busy, add replicas, not slots."
            )
        else:
            kinds = {"cpu": "mostly compute", "io": "mostly wait or are short", "ram": "need much memory"}
            self._notes.append(f"The tasks {kinds[self._profile]}.")

    def _slots_per_worker(self) -> int:
        """Return the most slots that one worker can keep busy."""
        share, planned = self._load.totals.cpu_share or 0.0, _planned_concurrency(self._pool)
        if self._executor.has_one_slot:
            return 1
        if self._executor.is_cooperative:
            return max(_MAX_COROUTINES, planned)
        if self._profile == "cpu":
            return self._cpus
        if self._profile == "ram":
            return min(planned, self._cpus)
        if self._executor.has_threads:
            return max(math.ceil(1 / max(share, 1 / _MAX_THREADS)), planned)
        return max(math.ceil(self._cpus / max(share, 1 / _MAX_PROCESSES_PER_CPU)), planned)

    def _choose_total_slots(self) -> int:
        load, pool = self._load, self._pool
        planned = planned_slots(pool)
        if self._profile == "cpu":
            # Slots beyond the CPUs add no throughput.
            useful = 1 if self._leaves_threads else min(_planned_concurrency(pool), self._cpus)
            planned = useful * pool.replica_range.max
        goal = "to start within max_wait" if load.has_max_wait else "to keep up at the busiest time"
        if load.is_late or load.slots > planned:
            slots = max(load.slots, planned + 1)
            state = "A queue is late. " if load.is_late else ""
            self._notes.append(f"{state}The tasks need {slots} slots {goal}, and the pool can use {planned}.")
            if load.has_max_wait and slots > 4 * planned:
                self._notes.append("If that was a rare burst that may wait, raise max_wait instead.")
            return slots
        if load.has_waited:
            reason = "Tasks have had to wait, so the pool is not made smaller."
        elif load.slots > (1 - _MIN_SAVING) * planned or self._executor.is_cooperative:
            reason = "The pool is large enough."
        elif load.observed_s < _MIN_OBSERVED_S:
            observed = format_elapsed_seconds(load.observed_s)
            reason = f"The pool is large enough, and {observed} of data is too little to make it smaller."
        else:
            self._notes.append(
                f"The tasks need {load.slots} of the {planned} slots {goal}. "
                "Make sure that this period includes your busiest time."
            )
            # One slow task must not block a small pool.
            return max(load.slots, min(self._cpus, planned))
        self._notes.append(reason)
        return planned

    def _choose_size(self) -> tuple[int, int]:
        pool, slots, most = self._pool, self._choose_total_slots(), self._slots_per_worker()
        if self._load.has_waited and not self._load.has_max_wait:
            self._notes.append("Set max_wait on its queues to size the pool for its backlog.")
        # The number of workers is also a choice about availability, so it is never lowered.
        replicas = min(max(math.ceil(slots / most), pool.replica_range.max, 1), _MAX_REPLICAS)
        concurrency = most if self._leaves_threads else min(math.ceil(slots / replicas), most)
        if pool.autoscale is not None:
            self._settings["autoscale"] = {"min": min(pool.autoscale.min, concurrency), "max": concurrency}
            if pool.concurrency is not None:  # the starting size must stay within the range
                self._settings["concurrency"] = min(pool.concurrency, concurrency)
        else:
            self._settings["concurrency"] = concurrency
        is_range = isinstance(pool.replicas, Replicas)
        self._settings["replicas"] = (
            {"min": pool.replica_range.min, "max": replicas} if is_range else replicas
        )
        if replicas > pool.replica_range.max:
            if self._profile == "cpu":
                self._notes.append(f"Each worker needs {self._cpus} CPUs of its own.")
            elif self._load.has_coroutines and not self._executor.is_cooperative:
                self._notes.append('For async def tasks, executor = "asyncio" has cheaper slots.')
        return concurrency, replicas

    def _choose_grace_s(self) -> int:
        # A stopping worker exits when its tasks have finished, so there is no reason to shorten its grace.
        load, planned_s = self._load, self._pool.grace.total_seconds()
        longest_s = max(load.totals.longest_success_s or load.totals.run.max_s, load.longest_running_s)
        for_runs_s = math.ceil(1.5 * longest_s / 5) * 5
        if self._pool.time_limit is not None:
            for_runs_s = min(for_runs_s, math.ceil(load.time_limit_s))
        grace_s = math.ceil(max(planned_s, for_runs_s, load.time_limit_s))
        self._settings["grace"] = format_duration(timedelta(seconds=grace_s))
        if grace_s > math.ceil(planned_s):
            covers = (
                "the time limit"
                if load.time_limit_s >= for_runs_s
                else f"the longest run, which is {format_elapsed_seconds(longest_s)} so far"
            )
            self._notes.append(f"grace covers {covers}, so that a deploy does not interrupt a task.")
        return grace_s

    def _choose_memory(self, concurrency: int) -> tuple[int | None, int | None]:
        peak_bytes = self._load.totals.memory_bytes
        if not peak_bytes or not self._executor.has_processes:
            return None, None
        child_bytes = _round_up_memory(2 * peak_bytes)
        # Each process can reach its limit before it is replaced.
        worker_bytes = _round_up_memory(concurrency * child_bytes + peak_bytes)
        resources = msgspec.structs.asdict(self._pool.resources) if self._pool.resources else {}
        resources["memory"] = max(worker_bytes, resources.get("memory_reserved") or 0)
        self._settings["max_memory_per_child"] = format_size(child_bytes)
        self._settings["resources"] = {
            key: format_size(value) if key.startswith("memory") else value
            for key, value in resources.items()
            if value is not None
        }
        return child_bytes, resources["memory"]


def _round_up_memory(size_bytes: float) -> int:
    return math.ceil(size_bytes / (64 * MIB)) * 64 * MIB
