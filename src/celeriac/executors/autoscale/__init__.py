"""The autoscaling algorithm, which sizes a worker or a pool by its backlog and its `max_wait`.

`decision` is a pure function. Celery's autoscaler uses it for the slots of a worker, and `celeriac up` uses it for the
workers of a pool. benchmarks/README.md compares it with other algorithms.
"""

from celeriac.executors.autoscale.controller import QueueSample, ScalingController
from celeriac.executors.autoscale.decision import ScalingBounds, ScalingDecision

__all__ = ["QueueSample", "ScalingBounds", "ScalingController", "ScalingDecision"]
