"""The number of CPUs that this process may use."""

import math
import os
from collections.abc import Iterator
from contextlib import suppress
from functools import cache
from pathlib import Path, PurePosixPath


def cpu_count() -> int:
    """Count the CPUs this process may use, within the limit of its container or systemd unit."""
    count = os.process_cpu_count() or 1
    return min(count, cgroup_cpu_limit() or count)


@cache
def cgroup_cpu_limit(root: Path = Path("/")) -> int | None:
    """Return the lowest CPU quota of this process's control groups, rounded up, or None if there is none."""
    limits = []
    for group in _iter_cpu_cgroups(root):
        # The files of cgroup v2 and of v1. Without a limit, the quota is "max" or -1.
        for files in (("cpu.max",), ("cpu.cfs_quota_us", "cpu.cfs_period_us")):
            with suppress(OSError, ValueError):
                quota, period = (int(word) for name in files for word in (group / name).read_text().split())
                if quota > 0 and period > 0:
                    limits.append(math.ceil(quota / period))
    return min(limits, default=None)


def _iter_cpu_cgroups(root: Path) -> Iterator[Path]:
    """Yield the directory of each control group that can limit this process's CPU time."""
    with suppress(OSError, ValueError):
        for line in (root / "proc/self/cgroup").read_text().splitlines():
            _, controllers, path = line.split(":", 2)
            if not controllers or "cpu" in controllers.split(","):
                own = PurePosixPath(path.lstrip("/"))
                yield from (root / "sys/fs/cgroup" / controllers / group for group in (own, *own.parents))
