"""Redis results unsubscribe once they are no longer referenced."""

import gc
import pickle
from typing import Any

import pytest
from celery import chord
from celery.exceptions import TimeoutError as NoResult

from celeriac import Plan, create_app


@pytest.fixture
def app(redis_server: Any) -> Any:
    redis_server.flush()
    return create_app(Plan(name="let-go", broker=redis_server.url, results=redis_server.url))


def _wait_a_moment(result: Any) -> None:
    with pytest.raises(NoResult):
        result.get(timeout=0.05)


def test_result_unsubscribes_when_its_last_reference_is_released(app: Any) -> None:
    first, second = app.AsyncResult("one"), app.AsyncResult("one")
    _wait_a_moment(first)
    _wait_a_moment(second)
    consumer = app.backend.result_consumer
    app.backend.remove_pending_result(first)  # as Celery does when it is collected
    assert len(consumer.subscribed_to) == 1
    app.backend.remove_pending_result(second)
    assert not consumer.subscribed_to
    assert not any("one" in waited_for for waited_for in app.backend._pending_results)


def test_collecting_unawaited_results_keeps_other_subscriptions(app: Any) -> None:
    held = app.AsyncResult("held")
    _wait_a_moment(held)
    for number in range(10):
        app.AsyncResult(f"other-{number}")
        app.AsyncResult("held")
    gc.collect()
    assert len(app.backend.result_consumer.subscribed_to) == 1
    app.backend.store_result("held", 5, "SUCCESS")
    assert held.get(timeout=60) == 5


def test_results_of_chords_that_nobody_waits_for_are_collected(app: Any) -> None:
    def part() -> Any:
        return app.signature("part", immutable=True)

    kept = chord([part(), part()], part(), app=app).delay().parent
    kept.save()
    for _ in range(5):
        chord([part(), part()], part(), app=app).delay()
        app.GroupResult.restore(kept.id, app=app)
    assert pickle.loads(pickle.dumps(kept)) == kept
    gc.collect()
    assert len(app.backend.result_consumer.subscribed_to) == 2

    notified = []
    kept.then(notified.append)
    for number, member in enumerate(kept.results):
        app.backend.store_result(member.id, number, "SUCCESS")
    assert kept.get(timeout=60) == [0, 1]
    assert len(notified) == 1
