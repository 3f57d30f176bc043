"""An estimate of the connections that a plan opens to a PostgreSQL broker's server."""

from __future__ import annotations

from celeriac.plan.model import Plan
from celeriac.plan.topology import list_plan_processes
from celeriac.plan.workers import explicitly_configured_executor, max_worker_concurrency

#: Broker statements, LISTEN, results, and one that the other stores share.
_PER_WORKER = _PER_SERVICE = 4
#: For each slot, by executor. A `prefork` slot does not listen.
_PER_SLOT = {"processes": 4, "prefork": 3}


def estimate_connections(plan: Plan, cpus: int) -> int:
    """Return the usual number of connections with every pool at its maximum size, excluding senders.

    It assumes that all stores share the broker's server. A pool whose size depends on the host has `cpus` slots.
    """
    total = _PER_SERVICE * sum(process.kind != "worker" for process in list_plan_processes(plan))
    for pool in plan.pools.values():
        slots = max_worker_concurrency(pool) or cpus
        total += pool.workers.max * (
            _PER_WORKER + slots * _PER_SLOT.get(explicitly_configured_executor(pool) or "processes", 0)
        )
    return total
