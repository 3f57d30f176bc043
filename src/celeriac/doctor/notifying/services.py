"""Sends messages through Apprise, so that an alert which a message opens can be closed by a later one."""

import logging
from importlib import import_module
from typing import Any, Literal

lazy import apprise
lazy import requests

from celeriac.units import truncate

#: These services close an alert by its alias. Apprise instead closes those that the same process remembers opening.
_ALIASED = {"opsgenie": "OPSGENIE_API_LOOKUP", "jira": "JIRA_API_LOOKUP"}
#: The actions of Splunk On-Call that choose how an alert is opened.
_SPLUNK_SEVERITIES = ("info", "warning", "critical")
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
    service = _service_of(url)
    kind = _TYPES[event]
    is_end = event in ("ended", "lapsed")
    if is_end and _only_opens_alerts(service):
        return
    if options := _alert_options(service, alert, is_end=is_end):
        service = _service_of(f"{url}{'&' if '?' in url else '?'}{options}")
        kind = "success" if is_end else "failure"
        if is_end and service.secure_protocol in _ALIASED:
            _close_by_alias(service, alert, text)
            return
    title, _, body = text.partition("\n")
    # Discord refuses a longer message. Other services get the whole text, unless their URL says otherwise.
    if options or (service.secure_protocol == "discord" and service.overflow_mode == "upstream"):
        body = _fit_body(service, title, body)
    if not apprise.Apprise(service).notify(body, title, kind, body_format="text"):
        raise OSError(_UNSENT)


def _service_of(url: str) -> Any:
    # Its log can quote parts of an address.
    logging.getLogger("apprise").propagate = False
    service = apprise.Apprise.instantiate(url)
    if service is None:
        raise OSError("Apprise does not accept this address")
    return service


def _only_opens_alerts(service: Any) -> bool:
    """Return whether every message pages someone, because Apprise has no way to close this service's alerts."""
    if service.secure_protocol == "betterstack":
        return bool(service.mode == "incident")
    return bool(service.secure_protocol == "spike")


def _fit_body(service: Any, title: str, body: str) -> str:
    """Shorten a body to the service's limit, but keep its last line, which is the link."""
    room = service.body_maxlen
    if not service.title_maxlen or service.overflow_amalgamate_title:
        room -= len(f"{title}\r\n")  # The title then counts as part of the body.
    if len(body) <= room:
        return body
    start, _, link = body.rpartition("\n")
    return f"{truncate(start, max(room - len(link) - 1, 1))}\n{link}"


def _alert_options(service: Any, alert: str, *, is_end: bool = False) -> str:
    """Return the URL options that name an alert, or "" if the service has no alerts."""
    if service.secure_protocol in _ALIASED:
        return f"action=new&alias={alert}&overflow=truncate"
    action = "map"
    if "entity_id" in service.template_args and service.action in _SPLUNK_SEVERITIES and not is_end:
        action = service.action
    for name in ("dedup", "entity_id", "alias"):
        if name in service.template_args:
            return f"action={action}&{name}={alert}&overflow=truncate"
    return ""


def _close_by_alias(service: Any, alias: str, note: str) -> None:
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
