"""What a worker's statistics say about its slots."""

import pytest

from celeriac.control.fleet.workers import _worker_details
from celeriac.executors import prefork, processes


@pytest.mark.parametrize(
    ("pool_class", "expected"), [(prefork.TaskPool, (3, 0)), (processes.TaskPool, (1, 2))]
)
def test_only_the_processes_executor_has_slots_that_are_retiring(pool_class, expected):
    implementation = f"{pool_class.__module__}:{pool_class.__name__}"
    pool = {"implementation": implementation, "max-concurrency": 1, "processes": [7, 8, 9]}
    details = _worker_details({"pool": pool}, {"versions": {}})
    assert (details.slots, details.retiring_slots) == expected
