"""Waiting at startup for the services that the plan lists in `needs`."""

import socket
import time
from collections.abc import Iterable
from http.client import HTTPException
from urllib.request import Request, urlopen

from celeriac.errors import AppError, redacted
from celeriac.events import emit
from celeriac.plan import Plan
from celeriac.plan.needs import parse_hosts_and_ports

_CONNECT_TIMEOUT_S = 2.0
_POLL_S = 0.5


def wait_for_services(plan: Plan) -> None:
    """Wait until every required service responds.

    Raises:
        AppError: If a service does not respond within `needs_within` (APP-043).
    """
    deadline = time.monotonic() + plan.needs_within.total_seconds()
    missing = _find_unavailable_services(url for url in plan.needs if url)
    if missing:
        emit(
            "app",
            "needs.awaited",
            needs=_describe_unavailable_services(missing),
            within=f"{plan.needs_within.total_seconds():g}s",
        )
    while missing:
        if time.monotonic() >= deadline:
            raise AppError(
                "APP-043",
                f"required services are not responding: {_describe_unavailable_services(missing)}.",
                at="[celeriac].needs",
                fix="start the services or correct their addresses; needs_within sets the timeout",
            )
        time.sleep(_POLL_S)
        missing = _find_unavailable_services(missing)


def _find_unavailable_services(urls: Iterable[str]) -> dict[str, str]:
    """Return the error for each URL that does not respond."""
    checked = ((url, _probe_service_url(url)) for url in urls)
    return {url: reason for url, reason in checked if reason is not None}


def _probe_service_url(url: str) -> str | None:
    """Return the connection error for a URL, or None if one of its hosts responds."""
    reason = None
    for address in parse_hosts_and_ports(url):
        try:
            if url.startswith(("http://", "https://")):
                # `urlopen` also raises for an HTTP error status.
                urlopen(Request(url, headers={"User-Agent": "celeriac"}), timeout=_CONNECT_TIMEOUT_S).close()  # noqa: S310
            else:
                socket.create_connection(address, timeout=_CONNECT_TIMEOUT_S).close()
        except (OSError, HTTPException) as error:
            reason = getattr(error, "strerror", None) or str(error) or type(error).__name__
        else:
            return None
    return reason


def _describe_unavailable_services(missing: dict[str, str]) -> str:
    # A URL that is a secret as a whole is redacted to "***", so name it by its host and port instead.
    return "; ".join(f"{_format_redacted_service_url(url)} ({reason})" for url, reason in missing.items())


def _format_redacted_service_url(url: str) -> str:
    shown = redacted(url)
    return (
        shown if "://" in shown else ", ".join(f"{host}:{port}" for host, port in parse_hosts_and_ports(url))
    )
