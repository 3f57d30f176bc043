"""The Redis backend notifies and forgets pending results as Celery's does."""

import gc
from collections.abc import Iterator
from typing import Any

import pytest
from celery import Celery
from vine import barrier, promise

from celeriac import Plan, create_app

DONE = {"status": "SUCCESS", "result": 5, "children": [], "traceback": None, "task_id": "one"}


@pytest.fixture
def app() -> Iterator[Celery]:
    # Redis is not asked for anything here.
    app = create_app(Plan(name="results", broker="memory://", results="redis://localhost:1/0"))
    app.set_current()

    @app.task(name="results.add", shared=False)
    def add(x: int) -> int:
        return x

    yield app
    app.close()


@pytest.fixture
def result(app: Celery) -> Any:
    return app.tasks["results.add"].AsyncResult("one")


def test_callbacks_run_in_order_when_the_result_is_ready(result: Any) -> None:
    told: list[Any] = []
    gate = barrier(callback=promise(lambda: told.append("gate")), size=1)
    result.then(gate, weak=True)
    result.then(lambda each: told.append(each.id))
    result.on_ready.then(promise(lambda each: told.append(each.result)))
    assert (told, result.on_ready.ready) == ([], False)
    result._maybe_set_cache(DONE)
    assert told == ["gate", "one", 5]
    assert result.on_ready.ready
    result.then(lambda each: told.append("late"))
    assert told[-1] == "late"


def test_late_or_second_barrier_is_notified_too(result: Any) -> None:
    told: list[int] = []
    first, second, late = (
        barrier(callback=promise(lambda n=number: told.append(n)), size=1) for number in range(3)
    )
    result.then(first, weak=True)
    result.then(second, weak=True)
    result._maybe_set_cache(DONE)
    result.then(late, weak=True)
    assert told == [0, 1, 2]


def test_result_that_arrived_before_the_first_wait_is_found(app: Celery, result: Any) -> None:
    told: list[int] = []
    app.backend._pending_messages.put("one", DONE)
    result.then(barrier(callback=promise(lambda: told.append(1)), size=1), weak=True)
    assert told == [1]
    assert result.result == 5


def test_collected_result_is_no_longer_pending(app: Celery) -> None:
    result = app.AsyncResult("one")
    result.then(barrier(size=1), weak=True)
    assert "one" in app.backend._pending_results.weak
    del result
    gc.collect()
    assert "one" not in app.backend._pending_results.weak
