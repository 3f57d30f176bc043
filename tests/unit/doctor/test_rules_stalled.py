"""A resumable task is judged by the time since its last checkpoint."""

import time
from contextlib import closing
from datetime import timedelta
from types import SimpleNamespace

import msgspec
import pytest

from celeriac.flow.context import FlowContext
from celeriac.message.attempt import Attempt
from celeriac.observe.heartbeat import HeartbeatFile
from celeriac.observe.vitals import Vitals, _long_runs
from celeriac.plan import Policy, Pool, Queue
from celeriac.steps.journals.documents import Entry, Head, JournalStore
from celeriac_probe import heartbeats

ONE = {"queues": {"default": Queue()}, "pools": {"web": Pool(queues=("default",))}}
#: The worker's clock is two hours behind.
NOW = time.time() - 7200


@pytest.fixture
def running(tmp_path):
    """`running(shop, id=(running_s, seconds since its checkpoint or None))` makes a worker report these calls."""
    file = HeartbeatFile(tmp_path / ".celeriac" / "workers", "web-1@host")
    file.phase = heartbeats.RUNNING

    def report(shop, **calls):
        requests = [
            SimpleNamespace(name="shop.load", id=name, time_start=NOW - s) for name, (s, _) in calls.items()
        ]
        file.vitals = msgspec.json.encode(Vitals(at=NOW, running=_long_runs(requests, NOW)))
        file.write_heartbeat()
        with closing(FlowContext(shop.plan)) as context:
            store = JournalStore(context)
            for name, (running_s, quiet_s) in calls.items():
                if quiet_s is not None:
                    head = Head(
                        id=name, task="shop.load", fingerprint="", place=None, sent=None, attempt=Attempt(0, 0, 0, 0),
                        owner="a", started_at=0.0, resumed_at=NOW - running_s, checkpoint_at=NOW - quiet_s,
                        unfinished=(Entry("orders", "each", 0, 0.0),),
                    )  # fmt: skip
                    assert store.write(store.slots(name)[0], head)

    yield report
    file.remove()


@pytest.mark.slow
def test_younger_stalled_call_is_found_behind_one_that_makes_progress(system, running):
    shop = system(**ONE, tasks={"shop.load": Policy(stall_after=timedelta(minutes=1))})
    running(shop, busy=(5000, 2), stalled=(3000, 90), woken=(20, 4000))
    (found,) = shop.found("task-stalled")
    assert (found.at, found.level, found.facts["calls running"]) == ("task stalled", "trouble", 1)
    assert (
        'stalled in the step "orders" on web-1@host: it has reached no checkpoint for 1m 30s' in found.message
    )
    assert shop.found("task-stuck") == []


def test_task_that_never_reaches_a_step_stalls(system, running):
    shop = system(**ONE, tasks={"shop.load": Policy(stall_after=timedelta(seconds=10))})
    running(shop, early=(20, None))
    assert [found.at for found in shop.found("task-stalled")] == ["task early"]


@pytest.mark.parametrize(("quiet_s", "levels"), [(2, []), (1000, ["advice"]), (None, ["advice"])])
@pytest.mark.slow
def test_long_task_is_not_stuck_while_it_reaches_checkpoints(system, running, quiet_s, levels):
    shop = system(**ONE)
    running(shop, long=(5000, quiet_s))
    # A call that may only be long gets no button that cancels it.
    assert [(it.level, it.remedies) for it in shop.found("task-stuck")] == [(level, ()) for level in levels]
    assert shop.found("task-stalled") == []
