"""A pooled producer treats the arguments of `publish` as kombu's own producer does."""

from unittest.mock import patch

import pytest
from kombu import Exchange, Producer, Queue

from celeriac import Plan, create_app

ARGUMENTS = {
    "none": {},
    "routing key": {"routing_key": "jobs"},
    "named exchange": {"exchange": "events"},
    "transient exchange": {"exchange": Exchange("events", delivery_mode="transient")},
    "mode over the exchange's": {"exchange": Exchange("events", delivery_mode=1), "delivery_mode": 2},
    "named mode": {"delivery_mode": "transient"},
    "expiration": {"expiration": 1.5},
    "expiration of zero": {"expiration": 0},
    "named reply queue": {"reply_to": "answers"},
    "mandatory": {"mandatory": True},
    "immediate": {"immediate": True},
    "timeout": {"timeout": 3},
    "confirm timeout": {"confirm_timeout": 0},
    "compression": {"compression": "zlib"},
    "headers and properties": {"headers": {"tenant": "a"}, "priority": 3, "correlation_id": "7"},
}


@pytest.fixture(scope="module")
def app():
    with create_app(Plan(broker="memory://", results="cache+memory://")) as app:
        yield app


def published(producer, arguments):
    with patch.object(type(producer.channel), "basic_publish") as basic_publish:
        producer.publish({"text": "hello"}, **arguments)
    [call] = basic_publish.call_args_list
    return call.args, {name: value for name, value in call.kwargs.items() if value is not None}


@pytest.mark.parametrize("name", ARGUMENTS)
def test_the_channel_gets_what_kombu_gives_it(app, name):
    with app.producer_or_acquire() as ours:
        assert published(ours, ARGUMENTS[name]) == published(Producer(ours.channel), ARGUMENTS[name])


def test_a_reply_queue_is_sent_by_its_name(app):
    with app.producer_or_acquire() as ours:
        assert published(ours, {"reply_to": Queue("answers")}) == published(ours, {"reply_to": "answers"})
