"""A finding's words and fix follow its evidence."""

from types import SimpleNamespace

import pytest

from celeriac.doctor.explaining.code_locations import Location
from celeriac.doctor.readings.stuck_tasks import StuckTask, UsualRunTime
from celeriac.doctor.rules.broker import check_redis_memory
from celeriac.doctor.rules.running import check_stuck_tasks
from celeriac.observe.vitals import LongRun
from celeriac.plan import Plan
from celeriac.transports.readings import MemoryShare, ServerState


def snapshot_with(name, value):
    reading = SimpleNamespace(result=lambda: value)
    return SimpleNamespace(plan=Plan(broker="redis://localhost"), **{name: reading})


@pytest.mark.parametrize(
    ("used", "policy", "kind", "refuses", "fix"),
    [
        (120, "noeviction", "other keys in database 3", True, "what writes the other keys in database 3"),
        (95, "noeviction", "task results", False, "ignore those that nothing reads"),
        (100, "allkeys-lru", "blocked tasks", False, "drain the queues"),
    ],
)
def test_fix_for_a_full_redis_depends_on_its_contents(used, policy, kind, refuses, fix):
    share = MemoryShare(kind, 80, is_foreign="other" in kind)
    server = ServerState(
        version="7", used_bytes=used, max_bytes=100, policy=policy, evicted=0, appends=True, saves="",
        save_failed=False, append_failed=False, ahead_s=0, unsure_s=0, contents=(share,),
    )  # fmt: skip
    (found,) = check_redis_memory.judge(snapshot_with("server", server))
    assert ("refuses" in found.title) == refuses
    assert fix in found.fix


@pytest.mark.parametrize(
    ("places", "is_shared"), [(("a", "a"), True), (("a", "b"), False), (("", ""), False)]
)
def test_tasks_stuck_at_one_line_point_to_what_they_wait_for(places, is_shared):
    calls = [
        StuckTask(LongRun(task, task, 100), "web-1@host", UsualRunTime(1, 30), Location(place))
        for task, place in zip(("update", "ship"), places, strict=True)
    ]
    found = check_stuck_tasks.judge(snapshot_with("stuck", calls))
    assert [it.fix.startswith("check the service or lock that 2 calls") for it in found] == [is_shared] * 2
