"""An estimate of the connections that a plan opens to a PostgreSQL broker's server."""

from __future__ import annotations

from celeriac.plan.model import Plan
from celeriac.plan.topology import topology
from celeriac.plan.workers import max_concurrency, named_executor

#: Broker statements, LISTEN, results, coordination and the outbox.
_PER_WORKER = 5
#: For each slot, by executor. Both kinds use results and coordination, and a `processes` slot also consumes.
_PER_SLOT = {"processes": 4, "prefork": 2}
_PER_SERVICE = 5


def estimate_connections(plan: Plan, cpus: int) -> int:
    """Return the usual number of connections with every pool at its maximum size, excluding senders.

    It assumes that all stores share the broker's server. A pool whose size depends on the host has `cpus` slots.
    """
    total = _PER_SERVICE * sum(process.kind != "worker" for process in topology(plan))
    for pool in plan.pools.values():
        slots = max_concurrency(pool) or cpus
        total += pool.workers.max * (
            _PER_WORKER + slots * _PER_SLOT.get(named_executor(pool) or "processes", 0)
        )
    return total
