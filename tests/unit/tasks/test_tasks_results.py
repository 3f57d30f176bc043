"""The result object of a published task behaves like Celery's."""

from __future__ import annotations

import copy
import gc
import pickle
from collections.abc import Iterator
from typing import Any
from unittest import mock

import celery
import pytest
from celery import Celery
from celery import result as stock
from celery.app import amqp as stock_amqp
from vine import barrier, promise

from celeriac import Plan, create_app
from celeriac.compat.results import AsyncResult

DONE = {"status": "SUCCESS", "result": 5, "children": [], "traceback": None, "task_id": "one"}


needs_no_server = pytest.mark.skipif(
    celery.__version__ < "5.7", reason="Celery 5.6 subscribes at the server when it is told who waits"
)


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


def _ours(app: Celery) -> Any:
    return app.tasks["results.add"].AsyncResult("one")


def _celerys(app: Celery) -> Any:
    return app.AsyncResult("one")


@pytest.fixture(params=[_ours, _celerys], ids=["ours", "stock"])
def result(request: Any, app: Celery) -> Any:
    return request.param(app)


def test_result_has_the_same_attributes_as_celerys(app: Celery) -> None:
    ours, theirs = _ours(app), _celerys(app)
    assert isinstance(ours, AsyncResult)
    assert not isinstance(theirs, AsyncResult)
    assert vars(ours) == {name: value for name, value in vars(theirs).items() if name != "on_ready"}
    assert (ours, hash(ours), repr(ours)) == (theirs, hash(theirs), repr(theirs))
    assert isinstance(ours.on_ready, promise)
    assert ours.on_ready is ours.on_ready


def test_result_is_pickled_as_celerys_class_and_copied_as_its_own(app: Celery) -> None:
    assert pickle.dumps(_ours(app)) == pickle.dumps(_celerys(app))
    assert pickle.loads(pickle.dumps(_ours(app))) == _ours(app)
    assert isinstance(copy.copy(_ours(app)), AsyncResult)


def test_one_without_an_id_is_refused_as_celerys_is(app: Celery) -> None:
    with pytest.raises(ValueError) as ours:
        app.tasks["results.add"].AsyncResult(None)
    with pytest.raises(ValueError) as theirs:
        app.AsyncResult(None)
    assert str(ours.value) == str(theirs.value)


@needs_no_server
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


@needs_no_server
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


@needs_no_server
def test_result_that_arrived_before_the_first_wait_is_found(app: Celery, result: Any) -> None:
    told: list[int] = []
    app.backend._pending_messages.put("one", DONE)
    result.then(barrier(callback=promise(lambda: told.append(1)), size=1), weak=True)
    assert told == [1]
    assert result.result == 5


@needs_no_server
def test_collected_result_is_no_longer_pending(app: Celery) -> None:
    for make in (_ours, _celerys):
        result = make(app)
        result.then(barrier(size=1), weak=True)
        assert "one" in app.backend._pending_results.weak
        del result
        gc.collect()
        assert "one" not in app.backend._pending_results.weak


def test_custom_result_class_is_kept(app: Celery) -> None:
    class Own(stock.AsyncResult):
        pass

    assert isinstance(_ours(app), AsyncResult)
    app.AsyncResult = app.subclass_with_self(Own)
    assert type(_ours(app)) is app.AsyncResult
    assert isinstance(_ours(app), Own)


def test_patched_celery_functions_are_called(app: Celery) -> None:
    # Celery's functions are looked at once in a process: before they are others.
    assert isinstance(_ours(app), AsyncResult)
    before = stock.AsyncResult.__init__
    with mock.patch.object(stock.AsyncResult, "__init__", autospec=True, side_effect=before) as watched:
        _ours(app)
    assert watched.call_count == 1
    method = celery.Task.AsyncResult
    with mock.patch.object(celery.Task, "AsyncResult", autospec=True, side_effect=method) as watched:
        _ours(app)
    assert watched.call_count == 1
    assert isinstance(_ours(app), AsyncResult)


def test_app_with_a_custom_amqp_class_uses_celerys_results(app: Celery) -> None:
    app.amqp = stock_amqp.AMQP(app)
    assert type(_ours(app)) is app.AsyncResult
