"""Keeps a command such as `check` from looking up the made-up host names in a test's plan."""

import ipaddress
import socket
from typing import Any


def resolve_only_local_names() -> None:
    """Make every host name but this host's unknown to this process and its forks."""
    resolve = socket.getaddrinfo

    def resolve_if_local(host: str | bytes | None, *args: Any, **options: Any) -> Any:
        name = host.decode() if isinstance(host, bytes) else host
        if name and name not in ("localhost", socket.gethostname()) and not _is_address(name):
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return resolve(host, *args, **options)

    socket.getaddrinfo = resolve_if_local


def _is_address(name: str) -> bool:
    try:
        ipaddress.ip_address(name)
    except ValueError:
        return False
    return True
