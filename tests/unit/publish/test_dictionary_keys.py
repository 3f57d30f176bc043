"""A call is refused if JSON would change a dictionary key in its arguments, and no annotation restores it."""

from collections import Counter

import pydantic
import pytest
from celery import Celery, chord, group

import celeriac
from celeriac.errors import SendingError
from support.messages import take_all

RATES = {7: 20}


def untyped(*args, **kwargs):
    return repr((args, kwargs))


def typed(product: int, rates: dict[int, int]) -> int:
    return rates[product]


def produce():
    return RATES


@pytest.fixture
def shop(make_shop):
    made = make_shop()
    made.untyped = made.task(untyped)
    made.typed = celeriac.task(typed, app=made.app, name="typed", shared=False)
    return made


@pytest.mark.parametrize(
    "send",
    [
        lambda shop: shop.untyped.delay(RATES),
        lambda shop: shop.untyped.delay(rows=[("a", {"b": {None: 1}})]),
        lambda shop: shop.untyped.delay(frozendict({1.5: 1})),
        lambda shop: shop.app.send_task("untyped", [RATES]),
        lambda shop: group(shop.untyped.s(), shop.untyped.s(RATES)).delay(),
        lambda shop: (shop.untyped.s() | shop.untyped.s(RATES)).delay(),
        lambda shop: chord([shop.untyped.s()], shop.untyped.s(RATES)).delay(),
        lambda shop: shop.untyped.map([RATES]).delay(),
        lambda shop: shop.typed.delay(RATES, {}),
        lambda shop: shop.typed.delay(7, {1.5: 1}),
    ],
)
def test_a_key_that_would_become_text_is_refused(shop, send):
    with pytest.raises(SendingError, match="SEND-946"):
        send(shop)
    assert take_all(shop.app) == []


def test_an_annotation_restores_the_key(shop):
    def choose():
        return 7

    results = [shop.typed.delay(7, RATES), (shop.task(choose).s() | shop.typed.s(RATES)).delay()]
    shop.work(results[1].ready)
    assert [result.get(20) for result in results] == [20, 20]


def test_a_function_that_pydantic_validates_restores_the_key(shop):
    @pydantic.validate_call
    def validated(rates: dict[int, int]) -> int:
        return rates[7]

    result = shop.task(validated).delay(RATES)
    shop.work(result.ready)
    assert result.get(20) == 20


def test_a_result_that_a_workflow_passes_on_is_not_refused(shop):
    result = (shop.task(produce).s() | shop.untyped.s()).delay()
    shop.work(result.ready)
    assert result.get(20) == "(({'7': 20},), {})"


def test_a_task_that_the_sender_lacks_may_have_annotations(shop):
    shop.app.send_task("remote", [RATES])
    assert len(take_all(shop.app)) == 1


def test_an_adopted_app_sends_what_celery_would(tmp_path):
    with celeriac.adopt(Celery(set_as_current=False), celeriac.Plan(folder=tmp_path)) as app:
        app.task(untyped, shared=False).delay(RATES)
        assert len(take_all(app, "celery")) == 1


def test_the_annotation_of_a_counter_restores_its_keys(shop):
    def count(sold: Counter[int]) -> int:
        return sold[7]

    result = celeriac.task(count, app=shop.app, name="count", shared=False).delay(Counter(RATES))
    shop.work(result.ready)
    assert result.get(20) == 20
