"""Replaying a letter that a restored backup lists as unresolved again."""

from contextlib import closing

import pytest

from applications.inline_shop import Shop
from celeriac import Operator, Policy, step
from celeriac.control.deadletters.replayer import DeadLetterReplayer, find_later_runs
from celeriac.control.policies.pausing import pause, resume
from celeriac.errors import LetterError
from celeriac.records import DeadLetterStore
from celeriac.runtime import System

pytestmark = pytest.mark.sampled(one_in=3)


@pytest.fixture(params=["sqlite", "redis", pytest.param("postgres", marks=pytest.mark.full)])
def shop(request, tmp_path):
    stores = {}
    if request.param == "redis":
        server = request.getfixturevalue("redis_server")
        server.flush()
        stores = {"broker": server.url, "results": server.url}
    elif request.param == "postgres":
        stores = dict.fromkeys(("broker", "results"), request.getfixturevalue("postgres_url"))
    shop = Shop(tmp_path, tasks={"pay": Policy(concurrency=1)}, **stores)
    with shop.app, closing(shop.flow.context):
        yield shop


def send_payment(shop, *, failures, has_steps=False, **options):
    """Return the result and the first dead letter of a task that fails a number of times."""

    def pay():
        if has_steps:
            step("reserve", int)
        shop.ran.append("tried")
        if len(shop.ran) <= failures:
            raise ValueError("declined")

    result = shop.task(pay, **options).delay()
    shop.work(lambda: shop.ran)
    (letter,) = Operator(shop.app).dead_letters()
    return result, letter


def replay_from_backup(shop, letter, **options):
    with (
        closing(DeadLetterStore("sqlite:///restored.db", shop.plan.folder)) as records,
        closing(DeadLetterReplayer(shop.app, records)) as replayer,
    ):
        records.insert_letters([letter])
        replayer.replay(letter.id, **options)


def replay_newest(shop, **options):
    operator = Operator(shop.app)
    operator.replay(operator.dead_letters()[0].id, **options)


@pytest.mark.parametrize("has_steps", [False, True])
def test_restored_letter_runs_after_replays_that_the_backup_lacks(shop, has_steps):
    result, letter = send_payment(shop, failures=3, has_steps=has_steps, ignore_result=has_steps)
    for _ in range(2):
        replay_newest(shop)
        shop.work()

    replay_from_backup(shop, letter)

    assert len(shop.work()) == 4
    assert has_steps or result.state == "SUCCESS"


@pytest.mark.parametrize("has_steps", [False, True])
def test_restored_letter_runs_after_its_successor_was_discarded(shop, has_steps):
    _, letter = send_payment(shop, failures=2, has_steps=has_steps, ignore_result=True)
    replay_newest(shop)
    shop.work()
    operator = Operator(shop.app)
    operator.discard(operator.dead_letters()[0].id)
    shop.flow.overrides.refresh()

    replay_from_backup(shop, letter)

    assert len(shop.work()) == 3


def test_restored_letter_can_be_blocked_like_its_earlier_replay(shop):
    _, letter = send_payment(shop, failures=2, ignore_result=True)
    for runs, replay in enumerate([lambda: replay_newest(shop), lambda: replay_from_backup(shop, letter)], 2):
        replay()
        pause(System.loaded(shop.plan, shop.app), ["task:pay"])
        shop.flow.overrides.refresh()
        shop.work(shop.blocked)
        resume(System.loaded(shop.plan, shop.app), ["task:pay"])
        shop.flow.overrides.refresh()
        assert len(shop.work(lambda: not shop.blocked())) == runs


def test_restored_letter_of_a_task_that_has_succeeded_needs_force(shop):
    _, letter = send_payment(shop, failures=1)
    replay_newest(shop)
    shop.work()

    with pytest.raises(LetterError, match="LETTER-056"):
        replay_from_backup(shop, letter)
    assert len(shop.work()) == 2

    replay_from_backup(shop, letter, force=True)
    assert len(shop.work()) == 3


def test_success_of_another_call_with_the_id_needs_no_force(shop):
    result, _ = send_payment(shop, failures=1)
    shop.a.apply_async(["other"], task_id=result.id)
    shop.work()

    replay_newest(shop, anyway=True)

    assert shop.work() == ["tried", "other", "tried"]


def test_success_of_a_simultaneous_replay_is_not_taken_for_a_restored_letter(shop, monkeypatch):
    send_payment(shop, failures=1)
    target = "celeriac.control.deadletters.replayer.find_later_runs"

    def let_another_replay_succeed(app, letters):
        monkeypatch.setattr(target, find_later_runs)
        replay_newest(shop)
        shop.work()
        return find_later_runs(app, letters)

    monkeypatch.setattr(target, let_another_replay_succeed)
    operator = Operator(shop.app)

    (failure,) = operator.replay(operator.dead_letters()[0].id).failed

    assert failure.is_overtaken
    assert len(shop.work()) == 2
