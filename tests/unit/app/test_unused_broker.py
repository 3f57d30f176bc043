"""A sender warns if it has probably missed the environment in which its workers run."""

from __future__ import annotations

import pytest
from kombu import Queue

from celeriac import create_app

PLAN = '[celeriac]\nname = "shop"\n[queues.default]\n[environments.production.celeriac]\n'
SERVER = 'broker = "redis://redis:6379/0"'


@pytest.fixture
def open_app(tmp_path):
    def open_app(production):
        (tmp_path / "celeriac.toml").write_text(PLAN + production)
        return create_app(tmp_path / "celeriac.toml")

    return open_app


def warnings_of_sending(app, caplog):
    for _ in range(2):
        app.send_task("mail")
    return [record.message for record in caplog.records if getattr(record, "event", "") == "broker.unused"]


def consume(app, **options):
    with app.connection_for_read(transport_options=options) as connection:
        connection.Consumer([Queue("default")], callbacks=[print]).consume()


@pytest.mark.parametrize(
    "production",
    [
        SERVER,
        'broker = "${CELERY_BROKER_URL:-redis://redis:6379/0}"',
        'broker = "${SHOP_BROKER}"',
        'broker = ["amqp://rabbit", "sqlite:///spare.db"]',
    ],
)
def test_sender_warns_once(open_app, caplog, production):
    with open_app(production) as app:
        [warning] = warnings_of_sending(app, caplog)
    assert "set CELERIAC_ENV to production" in warning


@pytest.mark.parametrize(
    "production",
    ["", 'broker = "sqlite:////data/broker.db"', 'broker = "${SHOP_BROKER:-sqlite:///other.db}"'],
)
def test_sender_is_silent_if_no_environment_has_a_server(open_app, caplog, production):
    with open_app(production) as app:
        assert warnings_of_sending(app, caplog) == []


def test_sender_is_silent_after_a_worker_has_come_and_gone(open_app, caplog):
    with open_app(SERVER) as app:
        consume(app)
        consume(app, consumer_name="web@host")
        assert warnings_of_sending(app, caplog) == []


def test_command_that_has_waited_for_replies_is_not_a_worker(open_app, caplog):
    with open_app(SERVER) as app:
        app.control.ping(timeout=0.01)
        assert "no worker has ever used" not in caplog.text
        assert len(warnings_of_sending(app, caplog)) == 1
