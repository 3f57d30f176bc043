"""An estimate of the connections that a plan opens to a PostgreSQL broker's server."""

from celeriac.plan.brokers import default_results_url, is_postgres_url
from celeriac.plan.executors import executor_named
from celeriac.plan.model import Plan
from celeriac.plan.topology import list_plan_processes
from celeriac.plan.workers import explicitly_configured_executor, max_worker_concurrency

#: One that all stores share, one for LISTEN, and one more while a statement is slow.
_PER_PROCESS = 3


def estimate_connections(plan: Plan, cpus: int) -> int:
    """Return the usual number of connections with every pool busy at its maximum size, excluding senders.

    It assumes that all stores share the broker's server. A pool whose size depends on the host has `cpus` slots.
    """
    shares_results = plan.results in (plan.broker, default_results_url(plan.broker))
    for_results = is_postgres_url(plan.results) and not shares_results
    per_process = _PER_PROCESS + for_results
    total = per_process * sum(process.kind != "worker" for process in list_plan_processes(plan))
    for pool in plan.pools.values():
        slots = max_worker_concurrency(pool) or cpus
        per_slot = (
            1 + for_results if executor_named(explicitly_configured_executor(pool)).has_processes else 0
        )
        total += pool.replica_range.max * (per_process + slots * per_slot)
    return total
