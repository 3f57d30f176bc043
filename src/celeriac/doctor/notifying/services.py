"""Sends messages through Apprise, so that an alert which a message opens can be closed by a later one."""

from __future__ import annotations

import logging
from importlib import import_module
from typing import Any, Literal

#: These services close an alert by its alias. Apprise instead closes those that the same process remembers opening.
_ALIASED = {"opsgenie": "OPSGENIE_API_LOOKUP", "jira": "JIRA_API_LOOKUP"}
_UNSENT = "the service is unreachable or has refused the message"
Event = Literal["opened", "ended", "lapsed", "test"]
_TYPES = {"opened": "failure", "ended": "success", "lapsed": "warning", "test": "info"}


def keeps_alerts(url: str) -> bool:
    """Return whether the service of an Apprise URL keeps an alert open until it is closed."""
    return bool(_alert_options(_service_of(url), ""))


def send_with_apprise(url: str, event: Event, alert: str, text: str) -> None:
    """Send a message. `alert` is the same for the message that opens an alert and the one that closes it.

    Raises:
        OSError: If the message was not delivered.
    """
    import apprise  # noqa: PLC0415 - it is optional

    service, kind = _service_of(url), _TYPES[event]
    if options := _alert_options(service, alert):
        service = _service_of(f"{url}{'&' if '?' in url else '?'}{options}")
        kind = "failure" if event in ("opened", "test") else "success"
        if kind == "success" and service.secure_protocol in _ALIASED:
            _close_by_alias(service, alert, text)
            return
    title, _, body = text.partition("\n")
    if not apprise.Apprise(service).notify(body, title, kind, body_format="text"):
        raise OSError(_UNSENT)


def _service_of(url: str) -> Any:
    import apprise  # noqa: PLC0415 - it is optional

    # Its log can quote parts of an address.
    logging.getLogger("apprise").propagate = False
    service = apprise.Apprise.instantiate(url)
    if service is None:
        raise OSError("Apprise does not accept this address")
    return service


def _alert_options(service: Any, alert: str) -> str:
    """Return the URL options that name an alert, or "" if the service has no alerts."""
    if service.secure_protocol in _ALIASED:
        return f"action=new&alias={alert}"
    for name in ("dedup", "entity_id"):
        if name in service.template_args:
            return f"action=map&{name}={alert}"
    return ""


def _close_by_alias(service: Any, alias: str, note: str) -> None:
    import requests  # noqa: PLC0415 - Apprise depends on it

    regions = getattr(import_module(type(service).__module__), _ALIASED[service.secure_protocol])
    try:
        response = requests.post(
            f"{regions[service.region_name]}/{alias}/close",
            params={"identifierType": "alias"},
            json={"source": "Celeriac", "note": note},
            headers={"Authorization": f"GenieKey {service.apikey}"},
            verify=service.verify_certificate,
            timeout=service.request_timeout,
            allow_redirects=False,
        )
    except requests.RequestException as error:
        raise OSError(_UNSENT) from error
    if response.status_code not in (200, 202):
        raise OSError(_UNSENT)
