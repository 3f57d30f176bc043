"""A run that disagrees with its journal becomes a dead letter, and no other run does."""

import asyncio
import inspect
import os

import pytest
from celery import chord, group
from msgspec.structs import replace

import celeriac
from celeriac import areceive, astep, patched, receive, step
from celeriac.records import LetterFilter
from celeriac.steps.journals.documents import JournalStore
from celeriac.steps.runs import agreement

from .helpers import on_one_store

pytestmark = [on_one_store, pytest.mark.sampled(one_in=3)]


@pytest.fixture
def deploy(shop, monkeypatch):
    """Return a function that makes a function the next release of the task "order"."""
    releases = iter(range(100))

    def deploy(function):
        monkeypatch.setenv("SHOP_RELEASE", str(next(releases)))

        def order():
            os.getenv("SHOP_RELEASE")
            return function()

        async def awaiting():
            os.getenv("SHOP_RELEASE")
            return await function()

        awaiting.__name__ = "order"
        shop.app.tasks.pop("order", None)
        return shop.task(awaiting if inspect.iscoroutinefunction(function) else order)

    return deploy


def outcome(shop, result):
    return shop.app.AsyncResult(result.id).result


def replay(shop, **options):
    shop.letters.replay([shop.letter()], **options)
    shop.drain()


def program(shop, *names, shape="plain"):
    """Return a task that has these steps, waits for an approval, and ships."""

    def work():
        for name in names:
            step(name, shop.note, name)
        receive("approval", key=7)
        return step("ship", shop.note, "ship")

    def nested():
        return step("outer", work)

    def looping():
        celeriac.for_each("items", [1], lambda _: work())
        return "ship"

    def handling():
        try:
            step("reserve", divmod, 1, 0)
        except ZeroDivisionError:
            return work()

    return {"plain": work, "nested": nested, "loop": looping, "handler": handling}[shape]


@pytest.mark.parametrize("shape", ["plain", "nested", "loop", "handler"])
def test_a_renamed_step_stops_every_run_until_the_old_code_is_back(shop, deploy, shape):
    result = deploy(program(shop, "check", "charge", shape=shape)).delay()
    shop.drain()
    deploy(program(shop, "check", "pay", shape=shape))
    shop.tell()
    replay(shop)
    error = outcome(shop, result)
    assert (error.code, shop.ran) == ("TASK-560", ["check", "charge"])
    assert 'pay" where an earlier run has stored' in error.message
    deploy(program(shop, "check", "charge", shape=shape))
    replay(shop)
    assert (outcome(shop, result), shop.ran) == ("ship", ["check", "charge", "ship"])


@pytest.mark.parametrize("repair", ["patched", "from step"])
def test_an_inserted_step_is_repaired_as_the_error_says(shop, deploy, repair):
    def guarded():
        if patched("check"):
            step("check", shop.note, "check")
        return program(shop, "charge")()

    result = deploy(program(shop, "charge")).delay()
    shop.drain()
    deploy(program(shop, "check", "charge"))
    shop.tell()
    assert outcome(shop, result).code == "TASK-560"
    if repair == "patched":
        deploy(guarded)
        replay(shop)
        assert shop.ran == ["charge", "ship"]
    else:
        replay(shop, from_step="charge")
        assert shop.ran[:3] == ["charge", "check", "charge"]


def test_a_step_that_has_become_a_loop_does_not_repeat_its_work(shop, deploy):
    result = deploy(program(shop, "mail")).delay()
    shop.drain()
    deploy(lambda: celeriac.for_each("mail", ["mail"], shop.note))
    shop.tell()
    assert (outcome(shop, result).code, shop.ran) == ("TASK-560", ["mail"])


@pytest.mark.parametrize("names", [("a", "b"), ("b",), ("b", "a")], ids=["same", "removed", "reordered"])
def test_a_release_without_a_new_step_among_the_stored_ones_continues(shop, deploy, names):
    result = deploy(program(shop, "a", "b")).delay()
    shop.drain()
    deploy(program(shop, *names))
    shop.tell()
    assert (outcome(shop, result), shop.ran) == ("ship", ["a", "b", "ship"])


def test_the_same_release_may_take_another_branch(shop, deploy):
    def remind():
        if "remind" not in shop.ran:
            step("remind", shop.note, "remind")
            receive("approval", key=7)
        return step("ship", shop.note, "ship")

    result = deploy(remind).delay()
    shop.drain()
    shop.tell()
    assert outcome(shop, result) == "ship"


def test_a_corrected_release_passes_the_cleanup_of_a_failed_run(shop, deploy):
    def order():
        step("charge", shop.note, "charge")
        try:
            shop.fail_once("bug")
            return step("ship", shop.note, "ship")
        finally:
            step("unlock", shop.note, "unlock")

    result = deploy(order).delay()
    shop.drain()
    deploy(order)
    replay(shop)
    assert outcome(shop, result) == "ship"


def test_a_handler_of_a_new_error_runs_before_the_stored_steps(shop, deploy):
    def order():
        try:
            shop.fail_once("bug")
        except OSError:
            step("alert", shop.note, "alert")
        return program(shop, "charge")()

    result = deploy(program(shop, "charge")).delay()
    shop.drain()
    deploy(order)
    shop.tell()
    assert outcome(shop, result) == "ship"


def test_the_steps_of_an_earlier_release_of_celeriac_are_not_compared(shop, deploy):
    result = deploy(program(shop, "charge")).delay()
    shop.drain()
    store = JournalStore(shop.flow.context)
    (slot,) = (slot for slot in store.slots(result.id) if slot.head)
    recent = tuple(replace(entry, release=0, place=0) for entry in slot.head.recent)
    store.write(slot, replace(slot.head, recent=recent))
    deploy(program(shop, "check", "charge"))
    shop.tell()
    assert outcome(shop, result) == "ship"


def test_a_renamed_step_beside_others_is_refused(shop, deploy, monkeypatch):
    def code(name):
        async def order():
            await asyncio.gather(astep(name, shop.note, name), astep("reserve", int))
            await areceive("approval", key=7)

        return order

    monkeypatch.setattr(agreement, "_PATIENCE_S", 0.1)
    result = deploy(code("charge")).delay()
    shop.drain()
    deploy(code("pay"))
    shop.tell()
    assert (outcome(shop, result).code, shop.ran) == ("TASK-560", ["charge"])


@pytest.mark.parametrize(("name", "ending"), [("charge", "done"), ("pay", "TASK-560")])
def test_a_renamed_step_in_a_thread_is_refused(shop, deploy, monkeypatch, name, ending):
    def code(name):
        async def order():
            await asyncio.to_thread(step, name, shop.note, name)
            await areceive("approval", key=7)
            await asyncio.to_thread(step, "ship", int)
            return "done"

        return order

    monkeypatch.setattr(agreement, "_PATIENCE_S", 0.1)
    result = deploy(code("charge")).delay()
    shop.drain()
    deploy(code(name))
    shop.tell()
    ended = outcome(shop, result)
    assert (getattr(ended, "code", ended), shop.ran) == (ending, ["charge"])


@pytest.mark.parametrize(("permits", "ending"), [(1, "TASK-560"), (2, "done")])
def test_an_unfinished_step_runs_only_once_other_coroutines_have_reached_the_stored_ones(
    shop, deploy, monkeypatch, permits, ending
):
    async def order():
        semaphore = asyncio.Semaphore(permits)

        async def branch(name, function):
            async with semaphore:
                return await astep(name, function, name)

        async def fail_late(name):
            if name not in shop.ran:
                shop.note(name)
                raise MemoryError  # It is not stored, like a crash.

        outcomes = await asyncio.gather(
            branch("a", fail_late), branch("b", shop.note), return_exceptions=True
        )
        if outcomes[0] is not None:
            raise OSError
        return "done"

    if permits == 1:
        monkeypatch.setattr(agreement, "_PATIENCE_S", 0.1)
    result = deploy(order).delay()
    shop.drain()
    deploy(order)
    replay(shop)
    ended = outcome(shop, result)
    assert (getattr(ended, "code", ended), sorted(shop.ran)) == (ending, ["a", "b"])


# A body that returns a signature.


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("shape", ["one", "group", "chain", "chord"])
def test_a_body_that_returns_a_signature_runs_once(shop, interrupting, shape, is_async):
    send = shop.task(lambda *values: shop.note(f"sent {values[-1]}"))

    def reward(customer):
        shop.note(f"credited {customer}")
        members = (send.s(name) for name in [customer])
        if shape == "chord":
            return chord(members, shop.app.signature("celery.accumulate"))
        if shape == "chain":
            return shop.app.signature("celery.accumulate") | send.s(customer)
        return group(members) if shape == "group" else next(members)

    def plain():
        return celeriac.for_each("customers", ["ann", "bob"], reward)

    async def awaiting():
        return await celeriac.afor_each("customers", ["ann", "bob"], reward)

    result = shop.task(awaiting if is_async else plain).delay()
    shop.drain()
    expected = ["credited ann", "sent ann", "credited bob", "sent bob"]
    assert (result.result, shop.ran) == (2, expected)
    assert (plain(), shop.ran) == (2, expected * 2)


def test_a_replay_of_a_returned_call_repeats_neither_the_body_nor_other_items(shop):
    send = shop.task(lambda name: shop.fail_once(name) if name == "bob" else shop.note(name))

    @shop.task
    def reward_all():
        return celeriac.for_each("customers", ["ann", "bob"], lambda name: send.s(shop.note([name])[0]))

    result = reward_all.delay()
    shop.drain()
    shop.letters.record_queued_letters()
    shop.letters.replay(shop.letters.matching(LetterFilter(task=send.name)))
    shop.drain()
    assert (outcome(shop, result), shop.ran) == (2, [["ann"], "ann", ["bob"], "bob", "bob"])


def test_a_body_that_now_returns_its_signature_finds_the_children_that_it_has_sent(shop, deploy):
    @shop.task
    def send(name):
        shop.note(name)

    def calling(name):
        step("check", int)
        celeriac.call("send", send.s(name))

    result = deploy(lambda: celeriac.for_each("customers", ["ann", "bob"], calling)).delay()
    shop.deliver()
    deploy(lambda: celeriac.for_each("customers", ["ann", "bob"], send.s))
    shop.drain()
    assert (outcome(shop, result), shop.ran) == (2, ["ann", "bob"])


@pytest.mark.parametrize("collect", [list, tuple, iter, lambda members: (member for member in members)])
def test_a_body_that_returns_signatures_without_a_group_is_refused(shop, collect):
    send = shop.task(lambda name: name)

    @shop.task
    def send_all():
        celeriac.for_each("names", ["ann", "bob"], lambda names: collect(map(send.s, names)), batch=2)

    result = send_all.delay()
    shop.drain()
    assert (result.state, result.result.code) == ("FAILURE", "TASK-026")


@pytest.mark.parametrize("is_async", [False, True])
def test_a_page_gets_its_next_token_from_a_returned_signature(shop, is_async):
    fetch = shop.task(lambda token: None if shop.note(token) else "page 2")

    def plain():
        return celeriac.for_each_page("pages", fetch.s)

    async def awaiting():
        return await celeriac.afor_each_page("pages", fetch.s)

    result = shop.task(awaiting if is_async else plain).delay()
    shop.drain()
    assert (result.result, plain(), shop.ran) == (2, 2, [None, "page 2"] * 2)


# A wait that no step precedes.


def test_a_step_that_calls_a_child_after_its_work_is_refused(shop):
    send = shop.task(lambda: shop.note("sent"))

    def reward():
        shop.note("credited")
        celeriac.call("send", send.s())

    @shop.task
    def order():
        step("reward", reward)

    result = order.delay()
    shop.drain()
    assert (result.result.code, shop.ran) == ("TASK-026", ["credited"])


@pytest.mark.parametrize("around", ["step", "loop"])
def test_a_short_wait_before_the_first_step_repeats_nothing(shop, around):
    answers = iter([False, False, True])

    def write(item):
        shop.note("before")
        celeriac.sleep("pace", 0.001)
        celeriac.poll("lag", next, answers, every=0.001)
        shop.note(item)

    shop.task(lambda: step("a", write, 1) if around == "step" else celeriac.for_each("a", [1], write)).delay()
    assert (shop.drain(), shop.ran) == (1, ["before", 1])


def test_a_call_that_is_already_waiting_inside_a_step_continues(shop, monkeypatch):
    result = shop.task(lambda: step("wait", lambda: receive("approval", key=7))).delay()
    with monkeypatch.context() as earlier_release:
        earlier_release.setattr("celeriac.steps.waits.require_step_before", lambda *_: None)
        shop.drain()
    shop.tell("yes")
    assert result.result == "yes"
