"""Every service that keeps alerts open gets one for each incident, and has it closed."""

import json

import apprise
import pytest
import requests
from msgspec.structs import replace

from celeriac.doctor.notifying.delivery import deliver, deliver_test, describe_test
from celeriac.plan import Plan

KEY = "0123456789abcdef0123456789abcdef"
#: The address of each service, and the text of a request that closes an alert.
SERVICES = {
    "pagerduty": (f"pagerduty://{KEY}@{KEY}?action=trigger&dedup=own", '"resolve"'),
    "opsgenie": (f"opsgenie://{KEY}?region=eu&alias=own", "/close?identifierType=alias"),
    "jira": (f"jira://{KEY}", "/close?identifierType=alias"),
    "splunk": (f"splunk://route@{KEY}/own", "RECOVERY"),
    "pagertree": ("pagertree://int_0123456789", '"resolve"'),
    "signl4": (f"signl4://{KEY}", '"resolved"'),
    "goalert": ("goalert://127.0.0.1/01234567-89ab-4def-8123-456789abcdef", "close"),
    "firehydrant": (f"firehydrant://{KEY}", "CLOSED"),
    "ilert": (f"ilert://{KEY}", "RESOLVE"),
    "squadcast": (f"squadcast://{KEY}", '"resolve"'),
    "opsimate": (f"opsimate://{KEY}@127.0.0.1", '"resolved"'),
    "teampager": (f"teampager://0123456789/tpwh_{KEY}", '"resolved"'),
    "amonit": (f"amonit://{KEY}@shop?alias=own", '"resolve"'),
    "incidentio": (f"incidentio://01GW2G3V0S59R238FAHPDS1R66/{KEY}", '"resolved"'),
}
PLAN = Plan(name="shop")


class Requests(list):
    """The URL and the body of each request. None of them leaves the process."""

    status = 200


@pytest.fixture(autouse=True)
def sent(monkeypatch):
    seen = Requests()

    def send(_session, request, **_):
        body = request.body.decode() if isinstance(request.body, bytes) else request.body
        seen.append(f"{request.url} {body}")
        response = requests.Response()
        response.status_code, response._content = seen.status, json.dumps({"requestId": "r1"}).encode()
        return response

    monkeypatch.setattr(requests.Session, "send", send)
    monkeypatch.setattr(
        "socket.getaddrinfo", None
    )  # A plugin with another client must not reach its service.
    monkeypatch.setattr("celeriac.doctor.notifying.delivery.TEST_ALERT_S", 0)
    return seen


def message(event, occurrence):
    return replace(describe_test(PLAN), event=event, occurrence=occurrence)


@pytest.mark.parametrize("end", ["ended", "lapsed"])
@pytest.mark.parametrize(("url", "closing"), SERVICES.values(), ids=SERVICES)
def test_end_closes_only_its_own_alert(sent, url, closing, end):
    for each in (message("opened", "alert1"), message("opened", "alert2"), message(end, "alert1")):
        assert deliver(url, each) is None
    assert [("alert1" in it, "alert2" in it, closing in it) for it in sent] == [
        (True, False, False),
        (False, True, False),
        (True, False, True),
    ]


@pytest.mark.parametrize(("url", "closing"), SERVICES.values(), ids=SERVICES)
def test_test_message_opens_an_alert_and_closes_it(sent, url, closing):
    assert deliver_test(PLAN, url) is None
    assert [closing in each for each in sent] == [False, True]


@pytest.mark.parametrize("url", [url for url, _ in SERVICES.values()], ids=SERVICES)
def test_refused_end_is_a_failure(sent, url):
    sent.status = 401
    assert "refused" in deliver(url, message("ended", "alert1")).reason


@pytest.mark.parametrize("severity", ["info", "warning", "critical"])
def test_splunk_alert_opens_with_the_severity_in_its_url(sent, severity):
    assert deliver_test(PLAN, f"splunk://route@{KEY}?action={severity}") is None
    assert [json.loads(it.partition(" ")[2])["message_type"] for it in sent] == [severity.upper(), "RECOVERY"]


@pytest.mark.parametrize("title_chars", [50, 2000])
def test_long_summary_is_cut_to_the_limit_of_pagerduty(sent, title_chars):
    long = replace(message("opened", "alert1"), text=f"{'t' * title_chars}\n{'evidence ' * 200}\nthe-link")
    assert deliver(SERVICES["pagerduty"][0], long) is None
    (request,) = sent
    summary = json.loads(request.partition(" ")[2])["payload"]["summary"]
    assert len(summary) <= 1024
    assert summary.endswith("the-link") == (title_chars == 50)


@pytest.mark.parametrize(
    ("url", "count"),
    [
        (f"spike://{KEY}", 1),
        (f"betterstack://{KEY}/ann@example.com", 1),
        (f"betterstack://{KEY}@127.0.0.1", 3),
    ],
)
def test_end_does_not_open_another_alert(sent, url, count):
    for event in ("opened", "ended", "lapsed"):
        assert deliver(url, message(event, "alert1")) is None
    assert len(sent) == count


def test_chat_gets_one_test_message(sent):
    assert deliver_test(PLAN, "json://127.0.0.1") is None
    assert len(sent) == 1


@pytest.mark.full
def test_every_service_of_apprise_with_an_action_and_an_alert_name_is_covered():
    schemas = apprise.Apprise().details()["schemas"]
    named = [it for it in schemas if {"dedup", "alias", "entity_id"} & it["details"]["args"].keys()]
    protocols = [{*(it["protocols"] or ()), *(it["secure_protocols"] or ())} for it in named]
    assert [each for each in protocols if not each & SERVICES.keys()] == []
