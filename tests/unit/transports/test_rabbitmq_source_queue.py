"""Which queue a task from RabbitMQ says it is of: Celery sends its retries there."""

from types import SimpleNamespace
from typing import Any

import pytest
from kombu import Exchange, Queue

from celeriac.transports.rabbitmq.delays import RabbitMQTaskDelayer

LOW = Queue("low", Exchange("low"), "low")


@pytest.mark.parametrize(
    ("came_by", "said"),
    [
        (("", "low"), ("", "low")),
        (("low", "low"), ("", "low")),
        (("celery_delayed_0", "0.0.1.low"), ("", "low")),
        (("media", "video"), ("media", "video")),
    ],
)
def test_a_retry_goes_to_the_queue_itself_unless_the_sender_chose_an_exchange(
    came_by: tuple[str, str], said: tuple[str, str]
) -> None:
    info: dict[str, Any] = dict(zip(("exchange", "routing_key"), came_by, strict=True))
    message = SimpleNamespace(headers={}, properties={}, delivery_info=info)
    nothing: Any = None
    assert not RabbitMQTaskDelayer(nothing, nothing, nothing).republish_if_not_due(message, LOW)
    assert (info["exchange"], info["routing_key"]) == said
