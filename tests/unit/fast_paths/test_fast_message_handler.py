"""The fast path from message to request produces the same request and events as Celery."""

from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from celery import Celery, signals
from celery.concurrency.prefork import TaskPool as Prefork
from celery.concurrency.solo import TaskPool as Solo
from celery.worker import state

import celeriac
from celeriac.fast_paths import source_digests, strategy
from celeriac.worker.consumer import build_validating_task_strategy

fast_path_only = pytest.mark.skipif(
    bool(source_digests.functions_with_changed_source(strategy.COPIED)),
    reason="the fast path is off with this version of Celery",
)

PLAN = """
[celeriac]
name = "short"
broker = "memory://"
results = "cache+memory://"
[queues.default]
"""


class Eventer:
    """What a worker's event dispatcher says of itself."""

    enabled = True

    def __init__(self, *groups: str) -> None:
        self.groups = set(groups)
        self.sent: list[tuple[str, dict[str, Any]]] = []

    def send(self, kind: str, **fields: Any) -> None:
        self.sent.append((kind, fields))


@pytest.fixture
def app(tmp_path: Path) -> Celery:
    plan = tmp_path / "celeriac.toml"
    plan.write_text(PLAN)
    made: Celery = celeriac.create_app(plan)

    @made.task(name="short.same", shared=False)
    def same(number: int) -> int:
        return number

    made.finalize()
    return made


class Consumer(SimpleNamespace):
    """What a strategy asks of the worker's consumer."""

    __hash__ = object.__hash__


Deliver = Callable[..., list[Any]]


@pytest.fixture
def deliver(app: Celery) -> Deliver:
    def given(eventer: Any = None, pool: type = Solo, bucket: Any = None, **headers: Any) -> list[Any]:
        """Give the strategy a message; returns the requests that were handed to the pool."""
        requests: list[Any] = []
        consumer = Consumer(
            hostname="worker@host",
            connection_errors=(),
            event_dispatcher=eventer or Eventer("worker"),
            timer=SimpleNamespace(call_at=lambda *_, **__: "entry"),
            apply_eta_task=None,
            disable_rate_limits=False,
            task_buckets={"short.same": bucket},
            on_task_request=requests.append,
            _limit_task=lambda request, *_: requests.append(request),
            _limit_post_eta=None,
            qos=SimpleNamespace(increment_eventually=lambda: None),
            pool=SimpleNamespace(
                apply_async=None, body_can_be_buffer=getattr(pool, "body_can_be_buffer", False)
            ),
            controller=SimpleNamespace(state=state),
        )
        task = app.tasks["short.same"]
        with app.connection_for_write() as connection:
            queue = connection.SimpleQueue("default")
            queue.clear()
            sent = task.apply_async((4,), headers=headers, connection=connection)
            message = queue.get(timeout=60)
        message.headers.update(headers)
        build_validating_task_strategy(task, app, consumer)(
            message, None, message.ack_log_error, message.reject_log_error, []
        )
        state.requests.pop(sent.id, None)
        return requests

    return given


@fast_path_only
def test_a_pool_in_this_process_is_given_the_body_that_was_decoded_here(deliver: Deliver) -> None:
    (request,) = deliver()
    assert request.body[0] == [4]
    assert request.content_type is None


@pytest.mark.parametrize(
    "unusual",
    [
        {"pool": Prefork},
        {"bucket": object()},
        {"stamped_headers": ["team"], "stamps": {"team": "a"}},
    ],
)
def test_unusual_message_uses_celerys_own_handler(deliver: Deliver, unusual: dict[str, Any]) -> None:
    (request,) = deliver(**unusual)
    assert isinstance(request.body, bytes | str | memoryview)
    assert request.content_type == "application/json"


@pytest.mark.parametrize("groups", [(), ("worker", "task")])
def test_fast_path_sends_the_same_events_as_celery(
    deliver: Deliver, monkeypatch: pytest.MonkeyPatch, groups: tuple[str, ...]
) -> None:
    ours, celerys = Eventer(*groups), Eventer(*groups)
    about = {"id": "same", "root_id": "same", "expires": "2999-01-01T00:00:00+00:00", "retries": 2}
    deliver(eventer=ours, **about)
    monkeypatch.setitem(source_digests._enabled_by_path, "strategy", False)
    deliver(eventer=celerys, **about)
    assert [kind for kind, _ in ours.sent] == ["task-received"]
    assert ours.sent == celerys.sent


@fast_path_only
def test_no_task_event_is_sent_if_only_worker_events_are_enabled(deliver: Deliver) -> None:
    eventer = Eventer("worker")
    deliver(eventer=eventer)
    assert eventer.sent == []


def test_fast_path_sends_the_task_received_signal(deliver: Deliver) -> None:
    received: list[str] = []

    def note(request: Any, **_: Any) -> None:
        received.append(request.id)

    signals.task_received.connect(note)
    try:
        (request,) = deliver()
    finally:
        signals.task_received.disconnect(note)
    assert received == [request.id]


def test_a_revoked_task_is_not_handed_to_the_pool(deliver: Deliver) -> None:
    state.revoked.add("gone")
    try:
        assert deliver(id="gone") == []
    finally:
        state.revoked.discard("gone")
