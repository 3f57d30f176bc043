"""The estimate of a plan's connections agrees with the PostgreSQL guide."""

import pytest

from celeriac.plan import Plan, Pool, Queue
from celeriac.plan.connections import estimate_connections

BROKER = "postgresql://db/shop"


@pytest.mark.parametrize(
    ("executor", "results", "per_worker"),
    [
        ("processes", "", 11),
        ("prefork", "", 11),
        ("threads", "", 3),
        ("processes", BROKER, 11),
        ("processes", "redis://cache/0", 11),
        ("processes", "postgresql://db/results", 20),
    ],
)
def test_connections_of_each_further_worker(executor, results, per_worker):
    def estimate(replicas: int) -> int:
        pool = Pool(queues=("a",), executor=executor, concurrency=8, replicas=replicas)
        return estimate_connections(
            Plan(broker=BROKER, results=results, queues={"a": Queue()}, pools={"a": pool}), 2
        )

    assert estimate(2) - estimate(1) == per_worker
