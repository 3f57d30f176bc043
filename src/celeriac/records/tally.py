"""Mergeable statistics of task attempts."""

import math
from typing import NamedTuple

import msgspec

#: Each histogram bucket is this much wider than the previous one, so a percentile is accurate to about 5%.
_GROWTH = 1.1
_SMALLEST_S = 0.0001


class AttemptMeasurements(NamedTuple):
    """One finished attempt. None means that a value was not measured.

    Attributes:
        state: "succeeded", "failed", "retrying", or "crashed" if it was killed and its message was delivered again.
        cpu_wait_s: How long the attempt was runnable while other processes had the CPUs, or other threads had
            the GIL.
        retained_bytes: How much larger its process was afterwards.
    """

    state: str
    run_s: float | None = None
    wait_s: float | None = None
    cpu_s: float | None = None
    cpu_wait_s: float | None = None
    memory_bytes: int | None = None
    retained_bytes: int | None = None
    release: str | None = None


class Histogram(msgspec.Struct, omit_defaults=True):
    """Durations in logarithmic buckets, with their exact sum and maximum."""

    buckets: dict[int, int] = {}
    total_s: float = 0.0
    max_s: float = 0.0

    @property
    def mean_s(self) -> float | None:
        """The mean, or None if the histogram is empty."""
        return self.total_s / sum(self.buckets.values()) if self.buckets else None

    def add(self, seconds: float) -> None:
        """Add one duration."""
        index = round(math.log(max(seconds, _SMALLEST_S) / _SMALLEST_S, _GROWTH))
        self.buckets[index] = self.buckets.get(index, 0) + 1
        self.total_s += seconds
        self.max_s = max(self.max_s, seconds)

    def merge(self, other: Histogram) -> None:
        """Add all durations of another histogram."""
        for index, count in other.buckets.items():
            self.buckets[index] = self.buckets.get(index, 0) + count
        self.total_s += other.total_s
        self.max_s = max(self.max_s, other.max_s)

    def percentile(self, percent: float) -> float | None:
        """Return the duration that this percentage of values does not exceed, or None if there are none."""
        remaining = math.ceil(sum(self.buckets.values()) * percent / 100)
        for index in sorted(self.buckets):
            remaining -= self.buckets[index]
            if remaining <= 0:
                return min(_SMALLEST_S * _GROWTH**index, self.max_s)
        return None


class AttemptTotals(msgspec.Struct, omit_defaults=True):
    """The totals of a set of attempts.

    Attributes:
        retried: The attempts that were followed by another. That includes those that have `crashed`.
        run: Their run times.
        wait: How long they waited between becoming due and starting.
        measured: The number of attempts whose CPU time is known.
        cpu_s: The CPU time of those attempts.
        active_s: Their run time, excluding time spent waiting for a CPU or for the GIL.
        memory_bytes: The most memory that a process needed for an attempt, or 0 if none was measured.
        longest_success_s: The run time of the slowest successful attempt, or 0 if it is unknown.
        retained_bytes: How much the attempts have enlarged their processes in total. It can be negative.
        most_retained_bytes: The most that one attempt has.
        growing_runs: The number of attempts that left their process larger.
        releases: The releases of the workers that ran them.
    """

    succeeded: int = 0
    failed: int = 0
    retried: int = 0
    crashed: int = 0
    run: Histogram = msgspec.field(default_factory=Histogram)
    wait: Histogram = msgspec.field(default_factory=Histogram)
    measured: int = 0
    cpu_s: float = 0.0
    active_s: float = 0.0
    memory_bytes: int = 0
    longest_success_s: float = 0.0
    retained_bytes: int = 0
    most_retained_bytes: int = 0
    growing_runs: int = 0
    releases: set[str] = set()

    @property
    def attempts(self) -> int:
        """The number of attempts."""
        return self.succeeded + self.failed + self.retried

    @property
    def cpu_share(self) -> float | None:
        """The fraction of their run time that the attempts spent computing, if it was measured."""
        return min(self.cpu_s / self.active_s, 1.0) if self.active_s else None

    def add(self, attempt: AttemptMeasurements) -> None:
        """Add one attempt."""
        self.succeeded += attempt.state == "succeeded"
        self.failed += attempt.state == "failed"
        self.retried += attempt.state in ("retrying", "crashed")
        self.crashed += attempt.state == "crashed"
        if attempt.run_s is not None:
            self.run.add(attempt.run_s)
        if attempt.wait_s is not None:
            self.wait.add(attempt.wait_s)
        if attempt.cpu_s is not None and attempt.run_s is not None:
            self.measured += 1
            self.cpu_s += attempt.cpu_s
            # Otherwise, CPU-bound tasks on an overloaded host would appear to be waiting for I/O.
            self.active_s += max(attempt.run_s - (attempt.cpu_wait_s or 0.0), attempt.cpu_s)
        self.memory_bytes = max(self.memory_bytes, attempt.memory_bytes or 0)
        if attempt.state == "succeeded":
            self.longest_success_s = max(self.longest_success_s, attempt.run_s or 0.0)
        if attempt.release:
            self.releases.add(attempt.release)
        if attempt.retained_bytes:
            self.retained_bytes += attempt.retained_bytes
            self.most_retained_bytes = max(self.most_retained_bytes, attempt.retained_bytes)
            self.growing_runs += attempt.retained_bytes > 0

    def merge(self, other: AttemptTotals) -> None:
        """Add the attempts of another `AttemptTotals` to this one."""
        self.succeeded += other.succeeded
        self.failed += other.failed
        self.retried += other.retried
        self.crashed += other.crashed
        self.run.merge(other.run)
        self.wait.merge(other.wait)
        self.measured += other.measured
        self.cpu_s += other.cpu_s
        self.active_s += other.active_s
        self.memory_bytes = max(self.memory_bytes, other.memory_bytes)
        self.longest_success_s = max(self.longest_success_s, other.longest_success_s)
        self.retained_bytes += other.retained_bytes
        self.most_retained_bytes = max(self.most_retained_bytes, other.most_retained_bytes)
        self.growing_runs += other.growing_runs
        self.releases |= other.releases
