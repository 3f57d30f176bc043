"""Retries of tasks from a queue that the worker's child processes do not know."""

import pytest
from celery.exceptions import QueueNotFound

import celeriac


def test_running_task_can_route_to_its_own_undeclared_queue_only() -> None:
    app = celeriac.create_app(celeriac.Plan(broker="memory://"))
    app.conf.task_create_missing_queues = False

    @app.task(name="route", bind=True, shared=False)
    def route(self, queue: str) -> str:
        self.request.delivery_info = {"exchange": "", "routing_key": "added"}
        return app.amqp.router.route({"queue": queue}, "route")["queue"].name

    assert route("added") == "added"
    with pytest.raises(QueueNotFound):
        route("misspelled")
    with pytest.raises(QueueNotFound):
        app.amqp.router.route({"queue": "added"}, "route")
