"""The `NoteStore` of RabbitMQ. A note is an argument of an exchange that has no bindings.

Unlike a message, an exchange is on every node, is not hidden while another client reads it, and can be declared during
an alarm. AMQP reveals the argument only in its refusal of a different one, so a value must fit in that text.
"""

from collections.abc import Sequence

from amqp import Channel
from amqp.exceptions import NotFound
lazy from kombu.connection import Connection

from celeriac.internals.python import cached_property
from celeriac.transports.driver import NoteStore
from celeriac.transports.rabbitmq.identity import declare_token_exchange, read_token

#: The documented permissions for crash counts cover this prefix.
_PREFIX = "celeriac.started.note."


class RabbitMQNotes(NoteStore):
    """Stores notes through a kombu connection."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection

    def read(self, names: Sequence[str]) -> dict[str, str]:
        values = {name: read_token(self._channel, _PREFIX + name) for name in names if self._exists(name)}
        return {name: value for name, value in values.items() if value}

    def find_missing(self, names: Sequence[str]) -> list[str]:
        # RabbitMQ logs an error for each value that is read.
        return [name for name in names if not self._exists(name)]

    def write(self, name: str, value: str) -> None:
        self.delete(name)
        declare_token_exchange(self._channel, _PREFIX + name, value, auto_delete=False)

    def delete(self, name: str) -> None:
        self._channel.exchange_delete(_PREFIX + name)

    def _exists(self, name: str) -> bool:
        try:
            self._channel.exchange_declare(_PREFIX + name, "direct", passive=True)
        except NotFound:
            return False
        return True

    @cached_property
    def _channel(self) -> Channel:
        # Celeriac's channel would handle the refusals itself.
        channel = Channel(self._connection.connection)
        channel.open()
        return channel
