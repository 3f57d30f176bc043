"""Flow control: concurrency, rates, unique and debounced tasks, batches, dependencies, pauses and circuit breakers.

`FlowControl` connects the parts, which import each other in this order only:

    control
    admission (sender) | execution (worker) | sweeper (background)
    unique | outcomes | releases
    dispatcher
    batches | dependencies | rules | leases | claims
    context | held_permits
    overrides | messages | rates | breaker
    identity | key_names

`pending` lists, removes and exports blocked tasks. `waiting` and `breaker_context` have the public functions.
"""

from celeriac.flow.breaker import BreakerState, SharedBreaker
from celeriac.flow.control import FlowControl, get_flow_control
from celeriac.flow.rates import SharedRateLimiter

__all__ = ["BreakerState", "FlowControl", "SharedBreaker", "SharedRateLimiter", "get_flow_control"]
