"""Processes of a deployment as far as its start checks see them: apps in this process, on real servers."""

import uuid
from contextlib import ExitStack

import pytest
from celery import Celery

from celeriac import Plan, create_app
from celeriac.app.setup.adoption import adopt
from celeriac.plan import Queue, Sending
from celeriac.runtime import start_checks_of
from support.deployments import PATIENCE, stop


@pytest.fixture
def broker(request, tmp_path):
    """The keys of a plan that select an empty broker."""
    kind = getattr(request, "param", "redis")
    if kind == "sqlite":
        return {"broker": f"sqlite:///{tmp_path}/broker.db"}
    if kind == "postgres":
        return {"broker": request.getfixturevalue("postgres_url")}
    if kind == "cluster":
        return {"broker": request.getfixturevalue("redis_cluster").space()}
    if kind == "rabbitmq":
        return {"broker": request.getfixturevalue("rabbitmq_server").new_vhost()}
    if kind == "sqs":
        options = {"region": "us-east-1", "is_secure": False, "queue_name_prefix": f"{uuid.uuid4().hex[:8]}-"}
        return {
            "broker": request.getfixturevalue("sqs_server").url,
            "celery": {"broker_transport_options": options},
        }
    return {"broker": request.getfixturevalue("redis_server").database(1)}


@pytest.fixture
def process(broker, redis_server, tmp_path, without_shared_tasks):
    """Return the app of a new process: `process(role, host=…, **keys)`. A host is a directory."""
    redis_server.flush()
    with ExitStack() as apps:

        def start(role=None, *, host="first", is_adopted=False, **keys):
            folder = tmp_path / host
            folder.mkdir(exist_ok=True)
            common = {"name": "shop", "queues": {"default": Queue()}, "sending": Sending(deadline=PATIENCE)}
            plan = Plan(**{**common, "folder": folder, **broker, **keys})
            app = adopt(Celery("shop", set_as_current=False), plan) if is_adopted else create_app(plan)
            apps.enter_context(app)
            apps.callback(stop, app)
            if role is not None:
                start_checks_of(app).require(app, role, PATIENCE.total_seconds())
            return app

        yield start
