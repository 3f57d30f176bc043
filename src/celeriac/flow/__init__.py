"""Flow control: concurrency, rates, unique and debounced tasks, batches, dependencies, pauses and circuit breakers.

Each subpackage is one subject. The modules beside them are shared: `FlowControl` connects the subjects, `admission` is
the sender's side, and `execution` is the worker's.
"""

from celery import Celery

# Loaded with their parent, so that threads can import them at once. See CONTRIBUTING.md.
from celeriac.flow import blocked, interventions, merging, ordered, permits, throttling, waits  # noqa: F401
from celeriac.lazy_names import loaded_names
from celeriac.runtime import find_runtime
lazy from celeriac.flow.control import FlowControl, get_flow_control
lazy from celeriac.flow.throttling.breaker import BreakerState, SharedBreaker
lazy from celeriac.flow.throttling.rates import SharedRateLimiter

__dir__ = loaded_names(globals())

__all__ = ["BreakerState", "FlowControl", "SharedBreaker", "SharedRateLimiter", "flow_of", "get_flow_control"]


def flow_of(app: Celery) -> FlowControl | None:
    """Return the app's flow control, or None if it has no plan."""
    runtime = find_runtime(app)
    return None if runtime is None else runtime.flow
