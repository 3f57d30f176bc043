"""`celeriac.adopt(app)` on an app that has already been used or customized."""

from collections.abc import Iterator

import pytest
from celery import Celery
from kombu import Queue
from redis import Redis

import celeriac
from celeriac.internals.celery import default_and_current_apps, set_default_and_current_apps
from celeriac.plan import check

pytestmark = pytest.mark.slow

PLAN = """\
[celeriac]
broker = "{url}"
results = "{url}"

[queues.celery]
[queues.mail]

[pools.all]
queues = ["celery", "mail"]

[tasks."shop.notify"]
queue = "mail"
unique = {{ until = "done" }}
expires = "1h"
"""


@pytest.fixture(autouse=True)
def restore_current_app() -> Iterator[None]:
    apps = default_and_current_apps()
    yield
    set_default_and_current_apps(*apps)


@pytest.mark.parametrize("is_finalized", [False, True])
def test_plan_applies_to_calls_after_the_first_send(tmp_path, redis_server, is_finalized):
    redis_server.flush()
    (tmp_path / "celeriac.toml").write_text(PLAN.format(url=redis_server.url))
    with Celery("shop", broker=redis_server.url, set_as_current=False) as app:

        @app.task(name="shop.notify", shared=False)
        def notify(user):
            pass

        if is_finalized:
            app.finalize()
        notify.delay("before")
        celeriac.adopt(app, tmp_path / "celeriac.toml")
        first, duplicate = notify.delay("after"), notify.delay("after")

        assert duplicate.id == first.id
        assert first.state == "PENDING"
        with app.connection_for_read() as connection:
            message = connection.default_channel.basic_get("mail", no_ack=True)
        assert message.headers["id"] == first.id
        assert message.headers["expires"] is not None
    with Redis.from_url(redis_server.url) as client:
        assert client.llen("celery") == 1


def test_options_and_queues_that_were_set_on_amqp_are_kept():
    app = Celery("shop", broker="memory://", set_as_current=False)
    app.amqp.argsrepr_maxsize = 7
    app.amqp.queues.add(Queue("audit", routing_key="audit.#"))
    app.select_queues(["audit"])

    celeriac.adopt(app, celeriac.Plan(broker="memory://", results="cache+memory://"))

    assert app.amqp.argsrepr_maxsize == 7
    assert [queue.routing_key for queue in app.amqp.queues.consume_from.values()] == ["audit.#"]


@pytest.mark.parametrize(
    ("results", "is_warned"),
    [
        ("shop.backends.DatabaseBackend", False),
        ("shop.backends:Backend", False),
        ("shop.backends.Backend+redis://localhost/0", False),
        ("cache.example.com:6379", True),
        ("rediss3://localhost", True),
    ],
)
def test_result_backend_may_be_the_import_path_of_a_class(results, is_warned):
    problems = check(celeriac.Plan(broker="memory://", results=results))
    assert ("PLAN-041" in [problem.code for problem in problems]) is is_warned
