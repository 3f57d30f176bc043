"""Retries under `task_eager_propagates`, on stock Celery and on Celeriac."""

from unittest.mock import patch

import celery
import pytest
from celery.exceptions import Retry

import celeriac
from celeriac.plan import Plan

KINDS = ["by_hand", "automatic", "own_base"]


def flaky_task(tmp_path, kind, failures, *, is_stock=False, **options):
    """Return a task that fails `failures` times, and the list of its `on_retry` calls."""
    app = celery.Celery(set_as_current=False, broker="memory://")
    app.conf.update(task_always_eager=True, task_eager_propagates=True)
    if not is_stock:
        celeriac.adopt(app, Plan(folder=tmp_path))
    retried = []
    options |= {
        "automatic": {"autoretry_for": (ConnectionError,)},
        "own_base": {"base": type("Base", (celery.Task,), {})},
        "policy": {"policy": celeriac.Policy(retry=celeriac.Retry(limit=3))},
    }.get(kind, {})

    def on_retry(self, exc, task_id, args, kwargs, einfo):
        retried.append((self.request.retries, type(exc), task_id, tuple(args)))

    @app.task(bind=True, shared=False, on_retry=on_retry, **options)
    def flaky(self, value):
        if self.request.retries >= failures:
            return value
        if kind in ("by_hand", "own_base"):
            raise self.retry(exc=ConnectionError())
        raise ConnectionError

    app.finalize()
    return flaky, retried


@pytest.mark.parametrize("kind", KINDS)
def test_stock_celery_raises_retry(tmp_path, kind):
    task, _ = flaky_task(tmp_path, kind, 2, is_stock=True)
    with pytest.raises(Retry):
        task.delay("done")


@pytest.mark.parametrize("kind", [*KINDS, "policy"])
def test_retries_run_until_the_task_succeeds(tmp_path, kind):
    task, retried = flaky_task(tmp_path, kind, 2)
    result = task.delay("done")
    assert result.get() == "done"
    assert retried == [(number, ConnectionError, result.id, ("done",)) for number in (0, 1)]


@pytest.mark.parametrize("kind", [*KINDS, "policy"])
def test_own_error_is_raised_after_the_last_retry(tmp_path, kind):
    task, retried = flaky_task(tmp_path, kind, 9)
    with pytest.raises(ConnectionError):
        task.delay("done")
    assert len(retried) == 3


def test_reporting_base_class_retries(tmp_path, caplog):
    task, _ = flaky_task(tmp_path, "policy", 0)

    @task.app.task(bind=True, shared=False, base=celeriac.HeavyTask)
    def heavy(self):
        if not self.request.retries:
            raise self.retry()
        return "done"

    with caplog.at_level("INFO"):
        assert heavy.delay().get() == "done"
    events = [getattr(record, "event", None) for record in caplog.records]
    assert "task.retried" in events
    assert "hook.failed" not in events


def test_chain_continues_after_retries(tmp_path):
    task, retried = flaky_task(tmp_path, "by_hand", 1)
    assert (task.s("done") | task.s()).delay().get() == "done"
    assert len(retried) == 2


def test_retry_is_raised_on_request(tmp_path):
    task, _ = flaky_task(tmp_path, "by_hand", 1)
    with pytest.raises(Retry):
        task.apply(["done"], throw=True)
    with patch.object(task, "retry", side_effect=Retry()), pytest.raises(Retry):
        task.delay("done")
    task.app.conf.task_eager_retries = False
    with pytest.raises(Retry):
        task.delay("done")


def test_unlimited_retries_end(tmp_path, monkeypatch):
    monkeypatch.setattr("celeriac.tasks.eager.MAX_EAGER_RETRIES", 10)
    task, retried = flaky_task(tmp_path, "by_hand", float("inf"), max_retries=None)
    with pytest.raises(Retry):
        task.delay("done")
    assert len(retried) == 10
