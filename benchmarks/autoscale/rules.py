"""The autoscaling rules under comparison. Each is evaluated at its own polling interval."""

import math
from dataclasses import dataclass
from typing import Protocol

from benchmarks.autoscale.arrivals import ArrivalPattern
from celeriac.executors.autoscale import ScalingBounds
from celeriac.executors.autoscale.controller import ArrivalRateAndDurationEstimator
from celeriac.executors.autoscale.decision import (
    ArrivalRateAndDuration,
    QueueBacklog,
    ScalingState,
    ScalingTiming,
    WorkloadDemand,
    decide_scaling,
)


@dataclass(frozen=True, kw_only=True)
class ScalingInput:
    """A rule's input. `now` is in seconds from the start, and `units` includes those still starting."""

    now: float
    ready: int
    oldest_age_s: float | None
    running: int
    ended: int
    units: int


class ScalingRule(Protocol):
    """An autoscaling rule.

    Attributes:
        slots_each: The slots per unit.
        every_s: The polling interval.
        starts_within_s: A unit's startup time.
    """

    slots_each: int
    every_s: float
    starts_within_s: float
    sees_arrivals: bool

    def units(self, sight: ScalingInput) -> int: ...


class FixedSlotsRule:
    """A constant number of slots."""

    every_s, starts_within_s, sees_arrivals, slots_each = 3600.0, 0.0, False, 1

    def __init__(self, slots: int) -> None:
        self._slots = slots

    def units(self, sight: ScalingInput) -> int:
        return self._slots


class CeleryAutoscalerRule:
    """Celery 5.7's Autoscaler. It scales by reserved messages, and prefetches for its maximum slots."""

    every_s, starts_within_s, sees_arrivals, slots_each = 30.0, 0.2, True, 1
    _keepalive_s = 30.0

    def __init__(self, day: ArrivalPattern) -> None:
        self._day = day
        self._grown_at: float | None = None
        self._received_at: float | None = None
        self._seen = 0

    def units(self, sight: ScalingInput) -> int:
        received = sight.ended + sight.running + sight.ready
        if received > self._seen:
            self._seen, self._received_at = received, sight.now
        reserved = min(sight.ready + sight.running, self._day.most)
        if reserved > sight.units:
            self._grown_at = sight.now
            return reserved
        wanted = max(reserved, self._day.least)
        if wanted < sight.units:
            active = max(entry for entry in (self._grown_at, self._received_at, -1.0) if entry is not None)
            if active >= 0 and sight.now - active > self._keepalive_s:
                return wanted
        return sight.units


class KedaRule:
    """Requests ceil(messages ÷ slots) workers through a default HorizontalPodAutoscaler.

    KEDA's metrics adapter is polled every 15 s. The tolerance is 0.1, scaling up adds 4 pods or 100% per 15
    s, and scaling down uses the highest recommendation of the last 300 s (kubernetes.io/docs, "Horizontal
    Pod Autoscaling"). Pods are assumed to start as quickly as processes.
    """

    every_s, starts_within_s, sees_arrivals = 15.0, 3.0, False

    def __init__(self, day: ArrivalPattern) -> None:
        self.slots_each = day.slots_each
        self._least, self._most = day.least // day.slots_each, day.most // day.slots_each
        self._advice: list[tuple[float, int]] = []

    def units(self, sight: ScalingInput) -> int:
        messages = sight.ready + sight.running
        ratio = messages / (self.slots_each * max(sight.units, 1))
        advice = sight.units if abs(ratio - 1) <= 0.1 else math.ceil(messages / self.slots_each)
        advice = min(max(advice, self._least), self._most)
        self._advice = [entry for entry in self._advice if entry[0] > sight.now - 300] + [(sight.now, advice)]
        if advice > sight.units:
            return min(advice, max(sight.units + 4, sight.units * 2))
        return min(sight.units, max(entry for _, entry in self._advice))


class CeleriacAutoscalerRule:
    """Celeriac's autoscaler, evaluated once per second.

    It scales a worker's slots if `slots_each` is 1, and otherwise the workers of `celeriac up`. With
    `is_blind`, it receives no measured rates, and follows KEDA's target at Celeriac's scaling speed.
    """

    every_s, sees_arrivals = 1.0, False

    def __init__(self, day: ArrivalPattern, *, slots_each: int = 1, is_blind: bool = False) -> None:
        self.slots_each = slots_each
        self.starts_within_s = 0.2 if slots_each == 1 else 3.0
        self._day, self._is_blind = day, is_blind
        self._bounds = ScalingBounds(day.least // slots_each, day.most // slots_each)
        self._pace = ScalingTiming.from_max_waits([day.max_wait_s], least_s=5.0 if slots_each == 1 else 15.0)
        self._memory, self._meter = ScalingState(), ArrivalRateAndDurationEstimator(self._pace.arrivals_s)

    def units(self, sight: ScalingInput) -> int:
        rates = self._meter.add_sample(
            sight.now, ended=sight.ended, running=sight.running, waiting=sight.ready
        )
        line = QueueBacklog(
            messages=sight.ready, oldest_age_s=sight.oldest_age_s, max_wait_s=self._day.max_wait_s
        )
        demand = WorkloadDemand(
            lines=(line,), running=sight.running, rates=ArrivalRateAndDuration() if self._is_blind else rates
        )
        decision = decide_scaling(
            self._bounds,
            self._pace,
            self._memory,
            demand,
            units=sight.units,
            now=sight.now,
            slots_each=self.slots_each,
        )
        self._memory = decision.state
        return decision.units


def create_scaling_rules(day: ArrivalPattern) -> dict[str, ScalingRule]:
    """Return a new instance of each rule, by name."""
    return {
        "fixed, least": FixedSlotsRule(day.least),
        "fixed, most": FixedSlotsRule(day.most),
        "Celery's autoscaler": CeleryAutoscalerRule(day),
        "KEDA's rule, workers": KedaRule(day),
        "KEDA's number, our pace": CeleriacAutoscalerRule(day, is_blind=True),
        "Celeriac, slots": CeleriacAutoscalerRule(day),
        "Celeriac, workers": CeleriacAutoscalerRule(day, slots_each=day.slots_each),
    }
