"""The sockets of logging handlers and metrics clients. No reply can go astray on them, and some never reconnect."""

import io
import socket
import sys
from collections.abc import Iterable
from contextlib import suppress
from ssl import SSLSocket
from typing import Any

_CONNECT_TIMEOUT_S = 2.0


def renew_tls_sockets(holders: Iterable[dict[str, Any]]) -> None:
    """Replace each TLS socket among some objects' attributes, because two processes cannot continue one session."""
    encrypted = getattr(sys.modules.get("ssl"), "SSLSocket", ())
    renewed: dict[SSLSocket, SSLSocket] = {}
    for attributes in holders:
        for name, old in list(attributes.items()):
            if issubclass(type(old), encrypted) and not old.server_side:
                # If this fails, the handler finds its socket closed, and reports that.
                with suppress(OSError, ValueError):
                    renewed[old] = renewed.get(old) or _reconnect(old)
                    attributes[name] = renewed[old]
                    renewed[renewed[old]] = renewed[old]


def _reconnect(old: SSLSocket) -> SSLSocket:
    with socket.socket(old.family) as plain:
        plain.settimeout(_CONNECT_TIMEOUT_S)
        plain.connect(old.getpeername())
        new = old.context.wrap_socket(plain, server_hostname=old.server_hostname)
    new.settimeout(old.gettimeout())
    return new


def unencrypted_streams(holders: Iterable[dict[str, object]]) -> list[object]:
    """Return the files and the plain sockets among some objects' attributes."""
    encrypted = getattr(sys.modules.get("ssl"), "SSLSocket", ())
    parts = [part for attributes in holders for part in attributes.values()]
    streams = [part for part in parts if issubclass(type(part), socket.SocketType | io.IOBase)]
    return [part for part in streams if not issubclass(type(part), encrypted)]
