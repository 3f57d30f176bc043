"""An `async def` task in eager mode, whose caller is itself a coroutine."""

import asyncio
from concurrent.futures import ThreadPoolExecutor

import pytest

import celeriac


@pytest.fixture
def app(tmp_path):
    settings = {"task_always_eager": True, "task_eager_propagates": True}
    with celeriac.create_app(celeriac.Plan(folder=tmp_path), **settings) as app:
        yield app


@pytest.fixture(params=["main thread", "other thread"])
def call(request):
    if request.param == "main thread":
        yield lambda function: function()
        return
    with ThreadPoolExecutor(1) as thread:
        yield lambda function: thread.submit(function).result(timeout=60)


def test_it_runs_under_the_callers_event_loop(app, call):
    @app.task(shared=False)
    async def double(number):
        await asyncio.sleep(0)
        return 2 * number

    async def handle_request():
        loop = asyncio.get_running_loop()
        results = [
            double.delay(1).result,
            double.apply([2]).result,
            (double.s(2) | double.s()).delay().result,
        ]
        await asyncio.sleep(0)
        assert asyncio.get_running_loop() is loop
        return results

    assert call(lambda: asyncio.run(handle_request())) == [2, 4, 8]


def test_it_runs_inside_another_async_task(app, call):
    @app.task(bind=True, shared=False)
    async def count(self, depth):
        await asyncio.sleep(0)
        below = count.delay(depth - 1).result if depth else []
        await asyncio.sleep(0)
        return [*below, *self.request.args]

    assert call(lambda: count.delay(2).result) == [0, 1, 2]
