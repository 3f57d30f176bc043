"""A loopback mail server that keeps the messages it receives."""

from collections.abc import Iterator
from contextlib import contextmanager
from email import message_from_bytes, policy
from email.message import Message

from aiosmtpd.controller import Controller

from servers.redis_server import free_port


class MailReceiver:
    def __init__(self) -> None:
        self.port = free_port()
        self.messages: list[Message] = []

    @property
    def url(self) -> str:
        """Its address for Apprise."""
        return f"mailto://127.0.0.1:{self.port}?from=celeriac@example.com&to=ops@example.com"

    async def handle_DATA(self, _server, _session, envelope) -> str:
        self.messages.append(message_from_bytes(envelope.content, policy=policy.default))
        return "250 OK"


@contextmanager
def running_mail_receiver() -> Iterator[MailReceiver]:
    """Run a receiver until the block ends."""
    receiver = MailReceiver()
    controller = Controller(
        receiver, hostname="127.0.0.1", port=receiver.port, server_hostname="localhost", ready_timeout=60
    )
    controller.start()
    try:
        yield receiver
    finally:
        controller.stop()
