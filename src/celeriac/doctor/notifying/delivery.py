"""The messages, and how they reach a webhook or one of Apprise's services."""

import base64
import math
import re
import secrets
import time
from typing import Literal, NamedTuple
from urllib.error import HTTPError
from urllib.parse import unquote, urlsplit
from urllib.request import HTTPRedirectHandler, Request, build_opener

import msgspec

from celeriac.doctor.explaining.cards import as_sentences, plain
from celeriac.doctor.notifying.services import Event, keeps_alerts, send_with_apprise
from celeriac.plan import Plan
from celeriac.plan.tables.observing import Console, is_webhook
from celeriac.records.incidents import DEAD_LETTERS, IncidentRecord
from celeriac.redaction import sanitize_line
from celeriac.system.deadlines import call_with_timeout
from celeriac.units import format_count, format_elapsed_seconds, format_local_time, truncate

TIMEOUT_S = 15.0
#: How long the alert of a test message stays open. Some services create alerts asynchronously.
TEST_ALERT_S = 10.0
#: What chat services read as a mention, a link, an entity or formatting. Names such as a_b and web-1@host are intact.
_MARKUP = re.compile(
    r"[<>`*~|]|(?<![^\W_])(?:@|(?<!\w\.)(?<!\w\._)_)|@(?=everyone|here)|&(?=#?\w+;)|(?<=\])\(|(?:(?<=http)|(?<=https)):",
    re.I,
)
_FULLWIDTH_OFFSET = 0xFEE0


class Message(msgspec.Struct, frozen=True, kw_only=True):
    """The JSON that a webhook receives. docs/how-to/alerts.md describes the fields."""

    event: Event
    plan: str
    environment: str | None
    id: str
    occurrence: str
    incident: str = ""
    kind: str = ""
    title: str
    detail: str = ""
    impact: str = ""
    fix: str = ""
    url: str
    opened_at: float | None = None
    ended_at: float | None = None
    text: str


class Failure(NamedTuple):
    """Why a message was not delivered, and the least time before another attempt can succeed."""

    reason: str
    retry_after_s: float = 0.0


def addresses_of(plan: Plan) -> dict[str, str]:
    """Return the plan's addresses, by a name that is not secret."""
    numbered = enumerate(plan.alerts.notify or (), 1)
    return {f"{url.partition(':')[0]} #{number}": url for number, url in numbered if url}


def disarm_markup(text: str) -> str:
    """Replace markup characters with their fullwidth forms. Services have no escape syntax in common."""
    return _MARKUP.sub(lambda found: chr(ord(found[0]) + _FULLWIDTH_OFFSET), text)


def describe_incident(plan: Plan, record: IncidentRecord, event: Literal["opened", "ended"]) -> Message:
    """Return the message that announces the start or the end of an incident."""
    title, impact = disarm_markup(record.title), disarm_markup(record.impact)
    fix, detail = (disarm_markup(plain(as_sentences(each))) for each in (record.fix, record.detail))
    url = _console_url(plan) + (record.page or f"/doctor#incident-{record.id}")
    since = f"It opened at {format_local_time(record.opened_at)}"
    has_lapsed = event == "ended" and record.has_lapsed
    if has_lapsed:
        why = "It may persist, but now counts as normal."
        if record.kind == DEAD_LETTERS:
            why = "A newer message reports this cause."
        lines = [f"No longer tracked: {title}", f"{since}. {why}"]
    elif event == "ended":
        lasted = format_elapsed_seconds((record.ended_at or record.seen_at) - record.opened_at)
        lines = [f"Ended: {title}", f"{since}, and lasted {lasted}."]
    else:
        again = ", soon after it had ended" if record.is_flapping else ""
        lines = [title, impact, f"Fix: {fix}", f"Evidence: {detail}", f"{since}{again}."]
    if event == "ended" and record.letters_left:
        lines.append(f"It has left {format_count(record.letters_left, 'dead letter')} to replay or discard.")
    return Message(
        event="lapsed" if has_lapsed else event,
        plan=plan.name,
        environment=plan.environment,
        id=record.id if event == "opened" else f"{record.id}-end",
        occurrence=record.id,
        incident=record.incident,
        kind=record.kind,
        title=title,
        detail=detail,
        impact=impact,
        fix=fix,
        url=url,
        opened_at=record.opened_at,
        ended_at=record.ended_at,
        text=_join_lines(plan, *lines, url),
    )


def describe_test(plan: Plan) -> Message:
    """Return the message of `celeriac notifier --test`."""
    title, url = "Test message", f"{_console_url(plan)}/doctor"
    text = _join_lines(plan, title, "Incidents will be reported to this address.", url)
    own_id = secrets.token_hex(8)
    return Message(
        event="test",
        plan=plan.name,
        environment=plan.environment,
        id=own_id,
        occurrence=own_id,
        title=title,
        url=url,
        text=text,
    )


def deliver_test(plan: Plan, url: str) -> Failure | None:
    """Send a test message, and close the alert that it has opened, if any."""
    message = describe_test(plan)
    failure = deliver(url, message)
    if failure or is_webhook(url) or not keeps_alerts(url):
        return failure
    time.sleep(TEST_ALERT_S)
    text = _join_lines(plan, f"Ended: {message.title}", message.url)
    failure = deliver(url, msgspec.structs.replace(message, event="ended", text=text))
    return failure and Failure(f"the test alert was opened, but not closed: {failure.reason}")


def deliver(url: str, message: Message | None) -> Failure | None:
    """Send a message, or a GET request if there is none. Return None on success."""

    def send() -> None:
        if message is None or is_webhook(url):
            _request(url, message)
        else:
            send_with_apprise(url, message.event, message.occurrence, message.text)

    try:
        call_with_timeout(send, TIMEOUT_S)
    except HTTPError as error:  # The server's own words can quote the address.
        return Failure(f"HTTP Error {error.code}", _retry_after_s(error))
    except Exception as error:  # No address may stop the messages to the others.
        reason = str(error) if isinstance(error, OSError) else type(error).__name__
        return Failure(truncate(sanitize_line(reason or type(error).__name__), 200))
    return None


def _retry_after_s(error: HTTPError) -> float:
    seconds = error.headers.get("Retry-After", "").strip()
    if seconds.isdecimal():
        return float(seconds)
    status = error.code
    # The server will refuse the same request again, until somebody repairs the address.
    is_refusal = 400 <= status < 500 and status not in (408, 425, 429)
    return math.inf if is_refusal else 0.0


def _console_url(plan: Plan) -> str:
    console = plan.console or Console()
    local = f"http://{console.address}/{console.url_prefix.strip('/')}"
    return (plan.alerts.console_url or (console.oidc and console.oidc.url) or local).rstrip("/")


def _join_lines(plan: Plan, *lines: str) -> str:
    return f"[{' '.join(filter(None, (plan.name, plan.environment)))}] " + "\n".join(lines)


class _NoRedirects(HTTPRedirectHandler):
    """Makes a redirect an error. urllib would follow it without the body, and the message would seem delivered."""

    def redirect_request(self, *_: object, **__: object) -> None:
        return None


def _request(url: str, message: Message | None) -> None:
    parts = urlsplit(url)
    login, _, host = parts.netloc.rpartition("@")
    headers = {"User-Agent": "celeriac", "Content-Type": "application/json"}
    if login:
        headers["Authorization"] = f"Basic {base64.b64encode(unquote(login).encode()).decode()}"
    body = None if message is None else msgspec.json.encode(message)
    request = Request(parts._replace(netloc=host).geturl(), body, headers)  # noqa: S310 - the plan allows only HTTP
    build_opener(_NoRedirects).open(request, timeout=TIMEOUT_S).close()
