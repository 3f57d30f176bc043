"""Detection of the `sep` transport option of an application that uses kombu's Redis transport.

kombu stores each binding as its routing key, pattern and queue, joined by `sep`. A client with another separator
cannot read these bindings, and the bindings that it adds make the application's broadcasts and replies fail.
"""

import re
from collections.abc import Iterator
from contextlib import suppress

from kombu.transport.redis import Channel

from celeriac.errors import BrokerError
from celeriac.redaction import shell_quote
from celeriac.transports.admin import MAILBOX_SUFFIX
from celeriac.transports.redis.client import Client
from celeriac.transports.settings import BrokerSettings
lazy from celeriac.transports.redis.queues import PublishingChannel

_TIMEOUT_S = 3.0
_MAX_LENGTH = 4


def detect_binding_separator(settings: BrokerSettings) -> str | None:
    """Return the application's separator, or None if it is kombu's default or there are no bindings.

    Raises:
        Exception: Any connection error, if the broker is unavailable.
    """
    connection = settings.create_connection(_TIMEOUT_S)
    try:
        connection.ensure_connection(max_retries=0)
        channel: PublishingChannel = connection.default_channel
        client = channel.create_dedicated_client(Client)
        try:
            bindings = _iter_bindings(client, (channel.global_keyprefix or "") + channel.keyprefix_queue % "")
            separator = next(filter(None, map(infer_separator_from_binding, bindings)), None)
        finally:
            client.disconnect()
    finally:
        with suppress(Exception):
            connection.release()
    return None if separator == Channel.sep else separator


def require_matching_binding_separator(settings: BrokerSettings) -> None:
    """Check the separator again before adding a binding, because the application may have started since.

    Raises:
        BrokerError: If the application uses another separator than `settings`.
    """
    try:
        separator = detect_binding_separator(settings)
    except Exception:  # The request that follows reports an unavailable broker.
        return
    if separator not in (None, (settings.celery.get("broker_transport_options") or {}).get("sep")):
        raise BrokerError(
            "BROKER-650",
            f"the application's transport option sep is {separator!r}, so its workers could not reply.",
            at="--broker-option",
            fix=f"start this command again with --broker-option sep={shell_quote(separator)}",
        )


def infer_separator_from_binding(binding: str) -> str | None:
    """Infer the separator from a stored binding of a direct or fanout exchange, in which it appears twice in a row."""
    if Channel.sep in binding:
        return str(Channel.sep)
    for length in range(1, _MAX_LENGTH + 1):
        for match in re.finditer(rf"(?=([\W_]{{{length}}})\1)", binding):
            if binding.count(match[1]) == 2:
                return match[1]
    return None


def _iter_bindings(client: Client, prefix: str) -> Iterator[str]:
    """Yield the bindings of the workers' mailboxes, which needs no scan, and then those of the task queues."""
    yield from _read_set_members(client, prefix + MAILBOX_SUFFIX.lstrip("."))
    cursor, pattern = 0, re.sub(r"[][*?\\]", r"\\\g<0>", prefix) + "*"
    while True:
        cursor, keys = client.run_command("SCAN", cursor, "MATCH", pattern, "COUNT", 5000, "TYPE", "set")
        for key in (key.decode(errors="replace") for key in keys):
            # Monitors bind to these exchanges, possibly with the wrong separator.
            if not key.removeprefix(prefix).startswith(("reply.", "celeryev")):
                yield from _read_set_members(client, key)
        if not int(cursor):
            return


def _read_set_members(client: Client, key: str) -> list[str]:
    return sorted(member.decode(errors="replace") for member in client.run_command("SMEMBERS", key))
