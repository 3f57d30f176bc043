"""The autoscaling algorithm, which sizes a worker or a pool by its backlog and its `max_wait`.

`decision` is a pure function. Celery's autoscaler uses it for the slots of a worker, and `celeriac up` uses it for the
workers of a pool. benchmarks/README.md compares it with other algorithms.
"""

from __future__ import annotations

from celeriac.executors.autoscale.controller import (
    ArrivalRateAndDurationEstimator,
    QueueSample,
    ScalingController,
)
from celeriac.executors.autoscale.decision import (
    ArrivalRateAndDuration,
    QueueBacklog,
    ScalingBounds,
    ScalingDecision,
    ScalingState,
    ScalingTiming,
    WorkloadDemand,
    decide_scaling,
)

__all__ = [
    "ArrivalRateAndDuration",
    "ArrivalRateAndDurationEstimator",
    "QueueBacklog",
    "QueueSample",
    "ScalingBounds",
    "ScalingController",
    "ScalingDecision",
    "ScalingState",
    "ScalingTiming",
    "WorkloadDemand",
    "decide_scaling",
]
