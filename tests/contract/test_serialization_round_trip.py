"""Everything that a publisher can serialize is read back unchanged, on every broker."""

import uuid
from collections.abc import Iterator
from typing import Any

import pytest
from celery import Celery
from hypothesis import HealthCheck, given, seed, settings
from hypothesis import strategies as st
from kombu import Queue
from kombu.serialization import dumps, loads

import celeriac
from celeriac.errors import SendingError
from celeriac.message.validation import validate_task_message
from servers.sqs_server import REGION

SERIALIZERS = ("json", "pickle", "yaml")
PLAN = """\
[celeriac]
name = "shop"
broker = "{broker}"
[queues.default]
[celery]
accept_content = ["json", "pickle", "yaml"]
[celery.broker_transport_options]
{options}
"""


@pytest.fixture(scope="module", params=["sqlite", "redis", "postgres", "sqs", "rabbitmq"])
def app(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Celery]:
    folder, options = tmp_path_factory.mktemp("shop"), ""
    if request.param == "sqlite":
        broker = "sqlite:///broker.db"
    elif request.param == "postgres":
        broker = request.getfixturevalue("postgres_server").new_database()
    elif request.param == "rabbitmq":
        broker = request.getfixturevalue("rabbitmq_server").new_vhost()
    else:
        server = request.getfixturevalue(f"{request.param}_server")
        broker = server.url
        if request.param == "redis":
            server.flush()
        else:
            options = f'region = "{REGION}"\nqueue_name_prefix = "{uuid.uuid4().hex[:8]}-"\n'
    (folder / "celeriac.toml").write_text(PLAN.format(broker=broker, options=options))
    with celeriac.create_app(folder / "celeriac.toml") as made:
        yield made


@pytest.fixture(scope="module")
def queue(app: Celery) -> Iterator[Queue]:
    with app.connection_for_read() as connection:
        bound = app.amqp.queues["default"](connection.default_channel)
        bound.declare()
        yield bound


#: lone surrogates stand for the bytes of file names that are no UTF-8
text = st.text(st.characters(), max_size=8) | st.sampled_from(["caf\udce9.txt", "\ud83d", "a\0b", "__type__"])
plain = st.none() | st.booleans() | st.integers(-(2**80), 2**80) | st.floats() | text
json_values = st.recursive(
    plain | st.binary(max_size=8) | st.uuids() | st.datetimes() | st.decimals(allow_nan=False),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(text | st.integers(), inner, max_size=3),
    max_leaves=8,
)


@seed(20)
@settings(max_examples=40, deadline=None, database=None, suppress_health_check=list(HealthCheck))
@given(args=st.lists(json_values, max_size=3), header=json_values, serializer=st.sampled_from(SERIALIZERS))
def test_serialized_messages_round_trip(
    app: Celery, queue: Queue, args: list[Any], header: Any, serializer: str
) -> None:
    try:
        expected = as_read(args, serializer), as_read(header, "json")
    except Exception:
        return  # no sender can send it
    # A header of RabbitMQ's is no JSON.
    headers = {} if queue.channel.connection.client.transport.driver_type == "amqp" else {"about": header}
    app.send_task("shop.add", args, serializer=serializer, headers=headers)
    message = queue.get(accept=SERIALIZERS)
    message.ack()
    validate_task_message(message)
    # As text: NaN equals itself, and 1 and 1.0 differ.
    assert repr(list(message.payload[0])) == repr(expected[0])
    assert not headers or repr(message.headers["about"]) == repr(expected[1])


def as_read(value: Any, serializer: str) -> Any:
    content_type, encoding, body = dumps(value, serializer)
    return loads(body, content_type, encoding, accept={content_type})


@pytest.mark.full(except_for=["redis", "rabbitmq", "postgres", "sqs"])
@pytest.mark.slow
def test_broker_accepts_the_maximum_size_and_rejects_more(app: Celery, queue: Queue) -> None:
    most = app.amqp.max_size_bytes
    with pytest.raises(SendingError, match="SEND-006") as refused:
        app.send_task("shop.add", ("x" * most,))
    assert f"({most} bytes)" in str(refused.value)
    app.send_task("shop.add", ("x" * (most - 2048),))
    message = queue.get(accept=SERIALIZERS)
    message.ack()
    assert len(message.payload[0][0]) == most - 2048
    assert queue.get() is None
