"""`poll` waits without a slot, in one entry of the journal."""

import asyncio
import time
from datetime import UTC, datetime, timedelta

import pytest

import celeriac
from celeriac import Operator, Plan, Policy, PollTimeout, Retry, create_app, poll
from celeriac.errors import StepError
from celeriac.flow import get_flow_control
from celeriac.steps import read_progress
from celeriac.testing import bench


@pytest.fixture
def harness(tmp_path):
    with create_app(Plan(name="shop", folder=tmp_path)) as app, bench(app, tmp_path, "manual") as harness:
        yield harness


@pytest.fixture
def task(harness):
    return lambda function, **options: harness.app.task(name="job", shared=False, **options)(function)


class Service:
    """Gives its answers in order, then None, and notes the minute of each request."""

    def __init__(self, *answers):
        self._answers, self._started_at = iter(answers), time.time()
        self.minutes = []

    def status(self, *_):
        self.minutes.append(round((time.time() - self._started_at) / 60))
        answer = next(self._answers, None)
        if isinstance(answer, Exception):
            raise answer
        return answer


@pytest.mark.parametrize("is_async", [False, True])
def test_a_poll_keeps_one_entry_and_stores_its_result(harness, task, is_async):
    service = Service(None, False, None, (0, "done"))

    def plain():
        result = poll("job", service.status, 7, every="10m")
        celeriac.sleep("rest", "1h")
        return repr(result)

    async def awaiting():
        polling = celeriac.apoll("job", service.status, 7, every="10m")
        result, _ = await asyncio.gather(polling, celeriac.asleep("rest", "25m"))
        return repr(result)

    result = task(awaiting if is_async else plain).delay()
    harness.advance("22m")
    progress = read_progress(get_flow_control(harness.app).context, result.id)
    assert [step.done for step in progress.steps if step.name == "job"] == [3]
    assert (len(progress.steps), progress.state) == (1 + is_async, "suspended")
    harness.drain()
    assert (result.get(), service.minutes) == ("(0, 'done')", [0, 10, 20, 30])


@pytest.mark.parametrize("answer", [0, "", []])
def test_an_empty_value_is_a_result(harness, task, answer):
    def job():
        return poll("job", lambda: answer, every="1m")

    result = task(job).delay()
    harness.run()
    assert result.get() == answer


@pytest.mark.parametrize("is_moment", [False, True])
def test_the_last_call_is_made_at_a_deadline_that_no_run_moves(harness, task, is_moment):
    service = Service()

    def job():
        timeout = datetime.now(UTC) + timedelta(minutes=25) if is_moment else "25m"
        try:
            poll("job", service.status, every="10m", timeout=timeout)
        except PollTimeout:
            celeriac.sleep("rest", "1h")
            return "gave up"

    result = task(job).delay()
    harness.drain()
    assert (result.get(), service.minutes) == ("gave up", [0, 10, 20, 25])


def test_a_replay_polls_again_after_a_timeout(harness, task):
    service = Service(None, None, None, "done")

    def job():
        return poll("job", service.status, every="10m", timeout="10m")

    result = task(job).delay()
    harness.drain()
    harness.letters.replay("job")
    harness.drain()
    assert (result.get(), service.minutes) == ("done", [0, 10, 10, 20])


def test_each_answer_restores_the_retries(harness, task):
    service = Service(OSError(), None, OSError(), None, OSError(), "done")

    def job():
        return poll("job", service.status, every="10m")

    result = task(job, policy=Policy(retry=Retry(limit=1))).delay()
    harness.drain()
    assert result.get() == "done"


def test_a_cancellation_ends_a_poll_and_cleans_up(harness, task):
    service, undone = Service(), []

    def job():
        with celeriac.on_cancel("undo", undone.append, "job"):
            poll("job", service.status, every="10m")

    result = task(job).delay()
    harness.advance("15m")
    Operator(harness.app).cancel(result.id)
    harness.drain()
    assert (result.state, undone, service.minutes) == ("REVOKED", ["job"], [0, 10])


def test_the_stream_keeps_what_each_call_has_written(harness, task):
    service = Service(None, None, "done")

    def report():
        celeriac.write_stream(len(service.minutes))
        return service.status()

    def job():
        celeriac.write_stream("submitted")
        celeriac.write_stream(poll("job", report, every="10m"))

    result = task(job).delay()
    harness.drain()
    assert list(celeriac.read_stream(result.id, app=harness.app, timeout=40)) == [
        "submitted",
        0,
        1,
        2,
        "done",
    ]


MISUSES = {
    "step inside": lambda: poll("job", lambda: celeriac.step("look", bool), every="1m"),
    "no interval": lambda: poll("job", bool, every=0),
    "no function": lambda: poll("job", None, every="1m"),
    "first in a body": lambda: celeriac.for_each("jobs", [1], lambda _: poll("job", int, every="1m")),
}


@pytest.mark.parametrize("name", MISUSES)
def test_a_misuse_is_refused(harness, task, name):
    def job():
        MISUSES[name]()

    result = task(job).delay()
    harness.run()
    assert (type(result.result), result.result.code) == (StepError, "TASK-026")


def test_outside_a_worker_a_poll_blocks_and_an_eager_one_skips_its_waits(task):
    service = Service()

    def job():
        poll("job", service.status, every="10m", timeout="25m")

    assert poll("job", Service(None, "done").status, every="1ms") == "done"
    assert isinstance(task(job).apply().result, PollTimeout)
    assert len(service.minutes) == 4
