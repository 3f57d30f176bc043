"""The `NoteStore` of RabbitMQ. A note is an argument of an exchange that has no bindings.

Unlike a message, an exchange is on every node, is not hidden while another client reads it, and can be declared during
an alarm. AMQP reveals the argument only in its refusal of a different one, so a value must fit in that text.
"""

from collections.abc import Sequence
from typing import Any

from amqp import Channel  # type: ignore[import-untyped]
from amqp.exceptions import NotFound  # type: ignore[import-untyped]

from celeriac.internals.python import cached_property
from celeriac.transports.rabbitmq.identity import declare_token_exchange

#: The documented permissions for crash counts cover this prefix.
_PREFIX = "celeriac.started.note."
#: No note has this value.
_PROBE = "0"


class RabbitMQNotes:
    """Stores notes through a kombu connection."""

    def __init__(self, connection: Any) -> None:
        self._connection = connection

    def read(self, names: Sequence[str]) -> dict[str, str]:
        values = {name: self._read_one(_PREFIX + name) for name in names}
        return {name: value for name, value in values.items() if value and value != _PROBE}

    def write(self, name: str, value: str) -> None:
        self.delete(name)
        declare_token_exchange(self._channel, _PREFIX + name, value, auto_delete=False)

    def delete(self, name: str) -> None:
        self._channel.exchange_delete(_PREFIX + name)

    def _read_one(self, exchange: str) -> str | None:
        try:
            self._channel.exchange_declare(exchange, "direct", passive=True)
        except NotFound:
            return None
        return declare_token_exchange(self._channel, exchange, _PROBE, auto_delete=False)

    @cached_property
    def _channel(self) -> Any:
        # Celeriac's channel would handle the refusals itself.
        channel = Channel(self._connection.connection)
        channel.open()
        return channel
