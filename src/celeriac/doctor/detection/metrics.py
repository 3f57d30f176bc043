"""The quantities that the detector watches, and for each the test of whether a difference matters.

A difference must be both large and unlikely to be chance. Scores are on the scale of a chi-squared statistic.
"""

import math
from collections.abc import Callable, Iterable
from typing import Literal, NamedTuple

from celeriac.records.activity import Activity

SignalName = Literal[
    "failures",
    "crashes",
    "expiries",
    "slower",
    "faster",
    "wait",
    "surge",
    "drop",
    "capacity",
    "throttled",
    "unfinished",
]
#: Five standard deviations. Every task and every possible onset is tested, so a lower bar would raise false alarms.
MIN_SCORE = 25.0
#: Three standard deviations suffice when a backlog has already given the place and the time.
MIN_CAUSE_SCORE = 9.0
#: Lost work is worth reporting at three and a half standard deviations.
_LOSS_WEIGHT = 2.0
_MIN_BASELINE, _MIN_OBSERVATIONS, _MIN_MISHAPS = 8, 5, 8
#: Even very regular times are assumed to vary this much, as the variance of their logarithms.
_MIN_VARIANCE = 0.06


class Sample(NamedTuple):
    """The size, the sum and the sum of squares of some observations. For a rate, the size is in seconds."""

    size: float = 0.0
    total: float = 0.0
    squares: float = 0.0

    @classmethod
    def pooled(cls, samples: Iterable[Sample]) -> Sample:
        """Combine samples."""
        return cls(*map(sum, zip(*samples, strict=True)))

    def without(self, part: Sample) -> Sample:
        """Remove a part of the observations."""
        return Sample(self.size - part.size, self.total - part.total, self.squares - part.squares)

    @property
    def mean(self) -> float:
        """The mean, or 0 without observations."""
        return self.total / self.size if self.size else 0.0


class Signal(NamedTuple):
    """A quantity, and one direction in which it can change.

    Attributes:
        kind: A share of the attempts, the logarithm of a time, a time itself ("mean"), or events per second.
        measure: Returns the sample of an interval, given its length in seconds.
        is_large: Whether the difference between a baseline and a later sample is worth reporting.
        weight: Multiplies the score of a rise from zero.
    """

    name: SignalName
    kind: Literal["share", "time", "mean", "rate"]
    measure: Callable[[Activity, int], Sample]
    is_large: Callable[[Sample, Sample], bool]
    weight: float = 1.0

    def value(self, sample: Sample) -> float:
        """Return a sample's share, its rate, or its geometric or arithmetic mean in seconds."""
        return math.exp(sample.mean) if self.kind == "time" else sample.mean

    def contrast(self, before: Sample, after: Sample) -> float:
        """Return how well a division into these two samples explains the observations."""
        size = before.size + after.size
        if self.kind == "time":
            return (after.mean - before.mean) ** 2 * before.size * after.size / size
        mean = (before.total + after.total) / size
        if self.kind == "mean":  # The deviance of exponentially distributed times.
            return 2 * sum(each.size * math.log(mean / max(each.mean, 1e-6)) for each in (before, after))
        cells = [(each.total, each.size * mean) for each in (before, after)]
        if self.kind == "share":
            cells += [(each.size - each.total, each.size * (1 - mean)) for each in (before, after)]
        return 2 * sum(
            seen * math.log(seen / expected) for seen, expected in cells if seen > 0 and expected > 0
        )

    def score(self, before: Sample, after: Sample) -> float:
        """Return the strength of the evidence for a large change, or 0 if the change is small."""
        if before.size < _MIN_BASELINE or after.size < _MIN_OBSERVATIONS or not self.is_large(before, after):
            return 0.0
        if self.kind != "time":
            return self.contrast(before, after) * (1 if before.total else self.weight)
        usual, recent = (
            max(each.squares / each.size - each.mean**2, _MIN_VARIANCE) for each in (before, after)
        )
        return (after.mean - before.mean) ** 2 / (usual / before.size + max(usual, recent) / after.size)


def _is_more_frequent(before: Sample, after: Sample) -> bool:
    has_doubled = after.mean >= 2 * before.mean or 1 - after.mean <= (1 - before.mean) / 4
    return after.total >= _MIN_MISHAPS and after.mean >= before.mean + 0.05 and has_doubled


def _is_longer(before: Sample, after: Sample, factor: float, by_s: float) -> bool:
    return (
        after.mean - before.mean >= math.log(factor) and math.exp(after.mean) - math.exp(before.mean) >= by_s
    )


def _run_times(activity: Activity, _interval_s: int) -> Sample:
    return Sample(activity.timed, activity.run_log, activity.run_log_squares)


def _traffic(activity: Activity, interval_s: int) -> Sample:
    # The sends of a backlog are not known yet, so its ends show that a surge continues. Only sends show that it is one.
    return Sample(interval_s, max(activity.sent, activity.succeeded + activity.failed))


FAILURES = Signal(
    "failures", "share", lambda it, _: Sample(it.attempts, it.failed + it.retried), _is_more_frequent
)
#: Routine retries must not hide a rise in permanent failures.
LOSSES = Signal(
    "failures", "share", lambda it, _: Sample(it.attempts, it.failed), _is_more_frequent, _LOSS_WEIGHT
)
SLOWER = Signal("slower", "time", _run_times, lambda before, after: _is_longer(before, after, 2.5, 0.1))
#: A minority of very slow calls can fill every slot, and hardly moves the geometric mean.
SLOW_TAIL = Signal(
    "slower",
    "mean",
    lambda it, _: Sample(it.timed, it.run_s),
    lambda before, after: after.mean >= max(4 * before.mean, before.mean + 0.5),
)
SURGE = Signal(
    "surge", "rate", _traffic, lambda before, after: after.mean >= 4 * before.mean and after.total >= 50
)
DROP = Signal(
    "drop",
    "rate",
    lambda it, interval_s: Sample(interval_s, it.started),
    lambda before, after: before.size >= 60 and after.mean <= before.mean / 10,
)
SENDS = Signal(
    "surge",
    "rate",
    lambda it, interval_s: Sample(interval_s, it.sent),
    lambda before, after: after.mean >= 1.4 * before.mean,
)
#: A task's load is the product of these. A small rise in either matters only once a backlog has formed.
LOAD_FACTORS = (
    SENDS,
    SLOWER._replace(is_large=lambda before, after: _is_longer(before, after, 1.4, 0)),
    SLOW_TAIL._replace(is_large=lambda before, after: after.mean >= 2 * before.mean > 0),
)
WAIT = Signal(
    "wait",
    "time",
    lambda it, _: Sample(it.waited, it.wait_log, it.wait_log_squares),
    lambda before, after: _is_longer(before, after, 5, 20),
)
#: Starts without an outcome. Limits and checkpoints cause them too.
_UNFINISHED = Signal(
    "unfinished",
    "share",
    lambda it, _: Sample(it.started, max(it.started - it.attempts - it.crashed, 0)),
    _is_more_frequent,
)
#: Smaller changes, which are reported only if the runs or the broker confirm that they do harm.
LEADS = (WAIT._replace(is_large=lambda before, after: _is_longer(before, after, 5, 4)), SENDS, _UNFINISHED)
SIGNALS = (
    FAILURES,
    LOSSES,
    Signal(
        "crashes",
        "share",
        lambda it, _: Sample(it.attempts + it.crashed, it.crashed),
        _is_more_frequent,
        _LOSS_WEIGHT,
    ),
    Signal(
        "expiries",
        "share",
        lambda it, _: Sample(it.attempts + it.expired, it.expired),
        _is_more_frequent,
        _LOSS_WEIGHT,
    ),
    SLOWER,
    SLOW_TAIL,
    Signal("faster", "time", _run_times, lambda before, after: _is_longer(after, before, 10, 0.1)),
    WAIT,
    SURGE,
    DROP,
)
