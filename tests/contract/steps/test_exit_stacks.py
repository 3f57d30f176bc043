"""A callback of an `ExitStack` is a cleanup, like a `finally` block."""

import asyncio
from contextlib import AsyncExitStack, ExitStack, contextmanager

import pytest

import celeriac
from celeriac.control import cancelling

from .helpers import on_one_store

pytestmark = on_one_store


@pytest.mark.parametrize("form", ["plain", "async", "gather"])
def test_a_step_in_a_callback_runs_after_a_cancellation(shop, form):
    def plain():
        with ExitStack() as stack:
            celeriac.step("lock", shop.note, "locked")
            stack.callback(celeriac.step, "unlock", shop.note, "unlocked")
            celeriac.receive("approval", key=7)

    async def unlock_beside(*step):
        await asyncio.gather(celeriac.astep(*step))

    async def awaiting():
        async with AsyncExitStack() as stack:
            await celeriac.astep("lock", shop.note, "locked")
            unlock = celeriac.astep if form == "async" else unlock_beside
            stack.push_async_callback(unlock, "unlock", shop.note, "unlocked")
            await celeriac.areceive("approval", key=7)

    result = shop.task(plain if form == "plain" else awaiting).delay()
    shop.drain()
    assert shop.ran == ["locked"]
    cancelling.cancel(shop.plan, shop.app, [result.id])
    shop.drain()
    assert (shop.ran, result.state) == (["locked", "unlocked"], "REVOKED")


def test_the_normal_end_of_a_context_manager_on_the_stack_is_no_cleanup(shop):
    @contextmanager
    def publishing():
        yield
        celeriac.step("publish", shop.note, "published")

    @shop.task(bind=True)
    def build(self):
        with ExitStack() as stack:
            stack.callback(celeriac.step, "unlock", shop.note, "unlocked")
            stack.enter_context(publishing())
            celeriac.step("build", lambda: bool(cancelling.cancel(shop.plan, shop.app, [self.request.id])))

    result = build.delay()
    shop.drain()
    assert (shop.ran, result.state) == (["unlocked"], "REVOKED")
