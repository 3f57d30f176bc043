"""Every step of a failed or cancelled workflow gets a final state, whatever the workflow's shape."""

import pytest
from celery import chain, chord, group
from celery.states import READY_STATES

from celeriac.control import cancelling

SHAPES = {
    "chain to group": lambda s: chain(s(), group(s(), s())),
    "group in the middle": lambda s: chain(s(), group(s(), s()), s(), s()),
    "two groups": lambda s: chain(s(), group(s(), s()), s(), group(s(), s())),
    "group of chains": lambda s: chain(s(), group(s() | s(), s() | s())),
    "chains in a header": lambda s: chain(s(), chord([s() | s(), s()], s() | s())),
    "group as a body": lambda s: chord([s(), s()], group(s() | s(), s())),
    "body that ends in a group": lambda s: chord([s(), s()], chain(s(), group(s(), s()))),
    "chord as a body": lambda s: chord([s(), s()], chord([s(), s()], s())),
    "chord in a header": lambda s: chord([chain(s(), chord([s(), s()], s())), s()], s()),
    "group in a header": lambda s: chord([chain(s(), group(s(), s())), s()], s()),
    "chord in a group": lambda s: chain(s(), group(chord([s(), s()], s()), s())),
}


def send(shop, shape, failing=None):
    """Send a workflow whose step number `failing` raises, and return the ids of all its steps."""
    ids = []

    def step():
        ids.append(f"{failing}-{len(ids)}")
        return shop.a.si(ids[-1], fails=len(ids) - 1 == failing).set(task_id=ids[-1])

    shop.app.set_current()
    SHAPES[shape](step).delay()
    return ids


def unfinished(shop, ids):
    return [task_id for task_id in ids if shop.app.AsyncResult(task_id).state not in READY_STATES]


@pytest.mark.parametrize("shape", SHAPES)
def test_all_steps_end_whichever_of_them_fails(make_shop, shape):
    shop = make_shop()
    for failing in range(len(send(shop, shape))):
        ids = send(shop, shape, failing)
        shop.work()
        assert unfinished(shop, ids) == []


@pytest.mark.parametrize("shape", SHAPES)
def test_all_steps_end_if_the_first_is_cancelled(make_shop, shape):
    shop = make_shop()
    ids = send(shop, shape)
    cancelling.cancel(shop.plan, shop.app, ids[:1], follows=False)
    assert ids[0] not in shop.work()
    assert unfinished(shop, ids) == []


def test_errback_of_a_chord_is_called_once_for_a_failed_chain_in_its_header(make_shop):
    shop = make_shop()
    header = [shop.a.si("other"), shop.a.si("first", fails=True) | shop.a.si("skipped")]
    chord(header, shop.a.si("body").on_error(shop.b.si("errback"))).delay()
    assert shop.work() == ["other", "first", "errback"]


def test_chord_fails_although_its_skipped_part_has_an_earlier_failure(make_shop):
    shop = make_shop()
    shop.app.backend.mark_as_failure("skipped", ValueError("before the replay"))
    steps = shop.a.si("first", fails=True) | shop.a.si().set(task_id="skipped")
    chord([shop.a.si("other"), steps], shop.a.si("body").on_error(shop.b.si("errback"))).delay()
    assert shop.work() == ["other", "first", "errback"]


def test_next_step_keeps_the_traceback_of_the_failure(make_shop):
    shop = make_shop()
    result = (shop.a.si("first", fails=True) | shop.a.si()).delay()
    shop.work()
    assert "ValueError: first" in result.traceback


def test_only_the_steps_that_keep_results_get_a_state(make_shop):
    shop = make_shop()
    first = shop.a.si(fails=True).set(ignore_result=True)
    silent = shop.a.si().set(task_id="silent", ignore_result=True)
    chain(first, group(silent, shop.a.si().set(task_id="kept"))).delay()
    shop.work()
    assert unfinished(shop, ["silent", "kept"]) == ["silent"]
