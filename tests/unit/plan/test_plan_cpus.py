"""The CPU limit of a container, and the concurrency that follows from it."""

import pytest

from celeriac.plan import Plan, Pool, Queue, Resources
from celeriac.plan.cpus import cgroup_cpu_limit
from celeriac.plan.workers import expected_concurrency


@pytest.mark.parametrize(
    ("membership", "files", "limit"),
    [
        ("0::/", {"cpu.max": "150000 100000"}, 2),
        ("0::/", {"cpu.max": "max 100000"}, None),
        ("0::/pod/worker", {"pod/cpu.max": "50000 100000", "pod/worker/cpu.max": "400000 100000"}, 1),
        (
            "2:cpu,cpuacct:/a",
            {"cpu,cpuacct/cpu.cfs_quota_us": "300", "cpu,cpuacct/cpu.cfs_period_us": "100"},
            3,
        ),
        ("1:cpu:/", {"cpu/cpu.cfs_quota_us": "-1", "cpu/cpu.cfs_period_us": "100000"}, None),
        ("unreadable", {}, None),
    ],
)
def test_limit_is_the_lowest_quota_rounded_up(tmp_path, membership, files, limit):
    paths = {
        "proc/self/cgroup": membership,
        **{f"sys/fs/cgroup/{name}": text for name, text in files.items()},
    }
    for path, text in paths.items():
        (tmp_path / path).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / path).write_text(f"{text}\n")
    assert cgroup_cpu_limit(tmp_path) == limit


@pytest.mark.parametrize(
    ("pool", "celery", "slots"),
    [
        ({}, {}, 37),
        ({"concurrency": 3}, {}, 3),
        ({}, {"worker_concurrency": 5}, 5),
        ({"profile": "io"}, {}, 20),
    ],
)
def test_cpu_limit_is_only_the_default_concurrency(pool, celery, slots):
    pools = {"web": Pool(queues=("a",), resources=Resources(cpu="36500m"), **pool)}
    assert expected_concurrency(Plan(queues={"a": Queue()}, pools=pools, celery=celery), "web") == slots
