"""The schedule metrics report the delay of a beat process that was frozen."""

import math
import os
import signal
import urllib.request
from collections.abc import Callable

import pytest

from servers.redis_server import free_port
from support.project import Project

EVERY_S = 3

PLAN = """\
[celeriac]
imports = ["shop_tasks"]

[queues.default]
[pools.web]
queues = ["default"]

[schedules.tick]
task = "shop.add"
args = [1, 2]
every = "3s"

[metrics]
address = "127.0.0.1:{port}"
"""


@pytest.mark.full
def test_lag_and_overdue_metrics_follow_a_frozen_beat(
    project: Callable[..., Project], eventually: Callable[..., object]
) -> None:
    port = free_port()
    shop = project(plan=PLAN.format(port=port))
    served = shop.start_celeriac("metrics")
    served.wait_for_log("serving", within=60)

    def scrape() -> dict[str, float]:
        """Metric -> value, all of one scrape."""
        with urllib.request.urlopen(f"http://127.0.0.1:{port}/metrics", timeout=60) as answer:
            lines = answer.read().decode().splitlines()
        mine = [line.split() for line in lines if '{schedule="tick"}' in line and line[0] != "#"]
        return {
            name.partition("{")[0].removeprefix("celeriac_schedule_"): float(value) for name, value in mine
        }

    def schedules() -> dict[str, float]:
        """The first scrape that has them. A scrape omits a source that is still being read."""
        return eventually(scrape, every=0.1)

    unseen = {"overdue_seconds": 0.0, "held_up_occurrences": 0.0}
    assert schedules() == unseen, "no beat has seen it yet"
    beat = shop.start_celeriac("beat")
    eventually(lambda: "last_sent_timestamp_seconds" in schedules(), every=0.1)

    def freeze_beat() -> bool:
        os.kill(beat.pid, signal.SIGSTOP)
        before = schedules()
        eventually(lambda: schedules()["overdue_seconds"] > 1, every=0.1)
        overdue = schedules()
        os.kill(beat.pid, signal.SIGCONT)
        assert overdue["lag_seconds"] == before["lag_seconds"], "a frozen beat sends nothing"
        after = eventually(lambda: _slot_of(read := schedules()) > _slot_of(before) + 1 and read, every=0.1)
        assert _is_on_schedule(after)
        return after["lag_seconds"] > 1

    # Repeat if the test was so slow that the next slot had already replaced the late one.
    eventually(freeze_beat)
    eventually(lambda: schedules()["lag_seconds"] < 1, every=0.1)
    assert beat.stop() == 0


def _slot_of(read: dict[str, float]) -> float:
    return read["last_sent_timestamp_seconds"] - read["lag_seconds"]


def _is_on_schedule(read: dict[str, float]) -> bool:
    return abs(math.remainder(_slot_of(read), EVERY_S)) < 0.002
