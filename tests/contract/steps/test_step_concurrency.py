"""Steps that run side by side, in coroutines or threads."""

import asyncio
import contextvars
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import pytest
from celery import current_task

import celeriac

from .helpers import RETRY, on_one_store

pytestmark = [pytest.mark.typical, pytest.mark.full(on=["cluster", "postgres"])]


@on_one_store
def test_plain_functions_of_an_async_task_see_its_request(shop):
    @shop.task(bind=True)
    async def report(self):
        def note(_=None):
            shop.note((self.request.id, current_task.request.id))

        await asyncio.gather(celeriac.astep("a", note), celeriac.astep("b", note))
        await celeriac.afor_each("items", [1], note)
        return await asyncio.to_thread(lambda: [self.request.id, bool(current_task)])

    result = report.delay()
    shop.drain()
    assert shop.ran == [(result.id, result.id)] * 3
    assert result.get(timeout=60) == [None, False], "the threads have kept the request"


@on_one_store
@pytest.mark.parametrize("return_exceptions", [False, True])
def test_a_suspension_waits_for_the_steps_that_are_running(shop, interrupting, return_exceptions):
    started = []

    async def tool(name):
        started.append(name)
        while len(started) < 3 or len(interrupting) < "abc".index(name):
            await asyncio.sleep(0.01)
        return name

    @shop.task
    async def agent():
        steps = (celeriac.astep(name, tool, name) for name in "abc")
        return shop.note(await asyncio.gather(*steps, return_exceptions=return_exceptions))

    agent.delay()
    assert (shop.drain(), sorted(started), shop.ran) == (2, ["a", "b", "c"], [["a", "b", "c"]])


@on_one_store
def test_a_retry_repeats_only_the_gathered_step_that_has_failed(shop):
    async def slow():
        while "failing" not in shop.ran:
            await asyncio.sleep(0.01)
        await asyncio.sleep(0.1)
        shop.note("slow")

    @shop.task(policy=RETRY)
    async def agent():
        limit = asyncio.Semaphore(2)

        async def call(name, *function):
            async with limit:
                await celeriac.astep(name, *function)

        await asyncio.gather(
            call("a", slow), call("b", shop.fail_once, "failing"), call("c", shop.note, "queued")
        )

    result = agent.delay()
    shop.drain()
    assert (result.state, Counter(shop.ran)) == ("SUCCESS", {"slow": 1, "failing": 2, "queued": 1})


@on_one_store
def test_a_wait_lets_the_other_coroutines_reach_their_own_waits(shop):
    async def ask():
        await celeriac.astep("draft", asyncio.sleep, 0.05)
        await celeriac.astep("ask", shop.note, "asked")

    @shop.task
    async def agent():
        return await asyncio.gather(celeriac.areceive("approval", key=7), ask())

    result = agent.delay()
    assert (shop.drain(), shop.ran, shop.tell("yes")) == (1, ["asked"], 1)
    assert result.get(timeout=60) == ["yes", None]


@on_one_store
def test_first_steps_that_await_the_same_event_take_one_report_each(shop):
    async def review(reviewer):
        answer = await celeriac.areceive("approval", key=7)
        await celeriac.astep(f"note {reviewer}", shop.note, (reviewer, answer))
        return answer

    @shop.task
    async def agent():
        return await asyncio.gather(review(0), review(1))

    result = agent.delay()
    shop.drain()
    for answer in ("yes", "no"):
        shop.tell(answer)
        shop.drain()
    answers = result.get(timeout=60)
    assert sorted(answers) == ["no", "yes"]
    assert sorted(shop.ran) == list(enumerate(answers))


@on_one_store
def test_steps_work_in_threads_with_the_context_and_are_refused_in_others(shop, interrupting):
    @shop.task
    def load():
        with ThreadPoolExecutor(3) as pool:
            futures = [
                pool.submit(contextvars.copy_context().run, celeriac.step, name, shop.note, name)
                for name in "abc"
            ]
            values = [future.result() for future in futures]
            return values, pool.submit(celeriac.step_key, "charge").exception().code

    result = load.delay()
    shop.drain()
    assert (sorted(shop.ran), result.get(timeout=60)) == (["a", "b", "c"], [["a", "b", "c"], "TASK-026"])
