"""Tracking of pending results matches Celery's for any order of operations."""

from __future__ import annotations

import gc
from collections import defaultdict
from typing import Any

import celery
import pytest
from celery.backends import asynchronous
from celery.backends.asynchronous import AsyncBackendMixin
from celery.backends.base import pending_results_t
from hypothesis import given
from hypothesis import strategies as st

from celeriac.compat.redis_results import LightweightPendingResultsMixin, SingleResultWeakMapping

pytestmark = pytest.mark.skipif(celery.__version__ < "5.7", reason="Celery 5.6 notes by itself who waits")


class Result:
    """What a backend knows of a result."""

    def __init__(self, task_id: str) -> None:
        self.id = task_id


class Consumer:
    """What a backend tells its consumer."""

    def __init__(self) -> None:
        self.told: list[tuple[str, str]] = []

    def consume_from(self, task_id: str) -> None:
        self.told.append(("from", task_id))

    def cancel_for(self, task_id: str) -> None:
        self.told.append(("not", task_id))


class Stock(AsyncBackendMixin):
    def __init__(self) -> None:
        self._pending_results = pending_results_t({}, {})
        self.result_consumer = Consumer()


class Ours(LightweightPendingResultsMixin, Stock):
    """A backend of ours, as far as it notes who waits."""


def _run(backend: Any, steps: list[tuple[str, str, int]]) -> list[Any]:
    """Do the steps; give who would be told of which task after each, by numbers that a result is born with."""
    alive: dict[int, Result] = {}
    numbers: dict[int, int] = {}
    seen: list[Any] = []
    for what, task_id, place in steps:
        if what == "go":
            gone = alive.pop(place, None)
            if gone is not None:
                backend.remove_pending_result(gone)  # as Celery does when it is collected
                del gone
        elif what == "vanish":
            alive.pop(place, None)
        else:
            result = alive.setdefault(place, Result(task_id))
            numbers[id(result)] = place
            if what == "remove":
                backend.remove_pending_result(result)
            else:
                backend._add_pending_result(result.id, result, weak=what == "weakly")
            del result
        waiting = defaultdict(set)
        for each in "ab":
            for result in asynchronous._waiting_on(backend._pending_results, each):
                waiting[each].add(numbers[id(result)])
                del result
        seen.append(dict(waiting))
    return seen


steps = st.lists(
    st.tuples(
        st.sampled_from(["weakly", "weakly", "strongly", "remove", "go", "vanish"]),
        st.sampled_from("ab"),
        st.integers(0, 3),
    ),
    max_size=14,
)


@given(steps)
def test_result_callbacks_match_stock_celery(told: list[tuple[str, str, int]]) -> None:
    ours, stock = Ours(), Stock()
    assert _run(ours, told) == _run(stock, told)
    noted = [each for each in ours.result_consumer.told if each[0] == "from"]
    assert noted == [each for each in stock.result_consumer.told if each[0] == "from"]


def test_pending_result_costs_one_object_until_it_is_removed() -> None:
    # Other threads create objects too, so one measurement can be too high.
    for _ in range(5):
        backend, results = Ours(), [Result(str(number)) for number in range(100)]
        gc.collect()
        before = len(gc.get_objects())
        for result in results:
            backend._add_pending_result(result.id, result, weak=True)
        gc.collect()
        if (created := len(gc.get_objects()) - before) <= 110:
            break
    assert created <= 110
    assert isinstance(backend._pending_results.weak["0"], SingleResultWeakMapping)
    for result in results:
        backend.remove_pending_result(result)
    assert not backend._pending_results.weak
    assert backend.result_consumer.told[-1] == ("not", "99")


def test_a_result_whose_reference_the_collector_has_cleared_leaves_nothing_behind() -> None:
    backend, result = Ours(), Result("a")
    backend._add_pending_result("a", result, weak=True)
    result = Result("a")
    assert not backend._pending_results.weak["a"]
    backend.remove_pending_result(result)
    assert not backend._pending_results.weak
