"""Celery's task options treat an `async def` task as they treat a `def` task."""

import asyncio
from datetime import date

import celery
import pytest

import celeriac
from celeriac.tasks.policy import apply_policies_to_all_tasks

pydantic = pytest.importorskip("pydantic")


class Order(pydantic.BaseModel):
    day: date
    note: str | None = None


@pytest.fixture(params=[celeriac.Task, celery.Task], ids=["celeriac.Task", "celery.Task"])
def declare(request):
    with celery.Celery("shop", set_as_current=False, task_cls=request.param) as app:

        def declare_task(function, **options):
            task = app.task(function, shared=False, lazy=False, **options)
            apply_policies_to_all_tasks(app)
            return task

        yield declare_task


@pytest.mark.parametrize(
    "options",
    [{}, {"pydantic_dump_kwargs": {"exclude_none": True}}, {"autoretry_for": (OSError,)}],
    ids=["default", "dump options", "autoretry"],
)
def test_returned_model_is_dumped_as_for_a_synchronous_task(declare, options):
    def plain(order: Order) -> Order | None:
        return order

    async def coroutine(order: Order) -> Order | None:
        return order

    order = {"day": "2030-01-02"}
    expected = declare(plain, pydantic=True, **options).apply([order]).get()
    task = declare(coroutine, pydantic=True, **options)

    async def call_in_loop():
        return await task(order)

    assert expected["day"] == "2030-01-02"
    assert [task.apply([order]).get(), task(order), asyncio.run(call_in_loop())] == [expected] * 3


def test_model_is_returned_unchanged_without_the_option(declare):
    async def coroutine() -> Order:
        return Order(day=date.min)

    assert declare(coroutine)() == Order(day=date.min)


def test_autoretry_for_retries_a_coroutine(declare):
    async def flaky(self):
        await asyncio.sleep(0)
        if self.request.retries < 2:
            raise OSError("again")
        return self.request.retries

    assert declare(flaky, bind=True, autoretry_for=(OSError,)).apply().get() == 2
