"""The RabbitMQ driver."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from celeriac.transports.admin import BrokerAdmin
from celeriac.transports.driver import Driver, Receiver
from celeriac.transports.rabbitmq.admin import RabbitMQAdmin
from celeriac.transports.rabbitmq.receiver import RabbitMQReceiver
from celeriac.transports.settings import BrokerSettings


class RabbitMQDriver(Driver):
    """The driver for `amqp://` and `amqps://`. RabbitMQ cannot test a write without publishing a message."""

    def open_admin(self, settings: BrokerSettings) -> BrokerAdmin:
        return RabbitMQAdmin(settings)

    def create_receiver(self, app: Any, publish: Callable[..., None], management_url: str | None) -> Receiver:
        return RabbitMQReceiver(app, publish, management_url)
