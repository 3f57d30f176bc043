"""The guard: who is answered, by which name, and what the pages of other sites can do."""

import pytest
from starlette.testclient import TestClient

from applications.console import BEARER, TOKEN, app_of, keep, letter, made_in
from celeriac.console.application import build_application
from celeriac.control.acting import Actor
from celeriac.plan import Console
from celeriac.records import AuditLog

AUTH = "ann:geheim-1,vic:geheim-2,ci:token-of-ci"


@pytest.fixture
def console(tmp_path, client_of):
    def make(settings=None, who=None, client="127.0.0.1", host="127.0.0.1:5580"):
        plan = made_in(tmp_path, console=settings)
        return client_of(plan, who, base_url=f"http://{host}", client=(client, 1))

    return make


@pytest.fixture
def visitor(tmp_path):
    """A local client of a console that has a token and no users."""
    plan = made_in(tmp_path)
    application = build_application(plan, lambda: app_of(plan), None, token=TOKEN)
    with TestClient(application, base_url="http://127.0.0.1:5580", client=("127.0.0.1", 1)) as client:
        yield client


@pytest.mark.parametrize(
    ("query", "headers"),
    [
        ("", {}),
        ("?login=", {}),
        ("?login=wrong", {}),
        ("", {"authorization": "Bearer "}),
        ("", {"cookie": "celeriac_token_5580=wrong"}),
    ],
)
def test_local_visitor_without_the_token_is_refused(visitor, query, headers):
    assert visitor.get(f"/audit{query}", headers=headers).status_code == 403
    refusal = visitor.post(f"/queues/low/pause{query}", json={}, headers=headers)
    assert refusal.json()["error"]["code"] == "CONSOLE-029"


def test_token_signs_a_browser_in_and_leaves_the_address(visitor):
    assert visitor.post("/queues/low/pause", json={}, headers=BEARER).status_code == 200
    page = visitor.get(f"/audit?limit=5&login={TOKEN}")
    assert (page.status_code, str(page.url)) == (200, "http://127.0.0.1:5580/audit?limit=5")
    assert visitor.post("/queues/low/resume", json={}).status_code == 200


def test_token_gives_no_access_once_the_plan_has_users(tmp_path):
    plan = made_in(tmp_path, console=Console(auth="ann:geheim-1, bo:geheim-2"))
    with TestClient(build_application(plan, lambda: app_of(plan), None, token=TOKEN)) as client:
        assert client.get(f"/audit?login={TOKEN}", headers=BEARER).status_code == 401
        assert client.get("/audit", auth=("bo", "geheim-2")).status_code == 200


def test_users_authenticate_by_password_or_token(console):
    asked = console(Console(auth=AUTH), client="192.0.2.7", host="console.example")
    assert asked.get("/failures").headers["www-authenticate"].startswith("Basic")
    assert asked.get("/failures", auth=("ann", "geheim-2")).status_code == 401
    assert asked.get("/failures", auth=("nobody", "geheim-1")).status_code == 401
    assert asked.get("/failures", auth=("ann", "geheim-1")).status_code == 200
    assert asked.get("/failures", headers={"authorization": "Bearer token-of-ci"}).status_code == 200
    assert asked.get("/failures", headers={"authorization": "Bearer ci:token-of-ci"}).status_code == 401
    assert asked.get("/failures", headers={"authorization": "Basic ???"}).status_code == 401
    named = console(Console(auth=AUTH, hosts=("console.example",)), client="192.0.2.7", host="other.example")
    assert named.get("/failures", auth=("ann", "geheim-1")).status_code == 421


def test_viewer_cannot_perform_actions_and_attempts_are_audited(console):
    asked = console(Console(auth=AUTH, roles={"ann": "operator", "ci": "replay, edit"}))
    keep(asked.plan, letter(1), letter(2))
    for user, status in (("vic:geheim-2", 403), ("ci:token-of-ci", 200)):
        answer = asked.post("/tasks/task-0001/replay", json={}, auth=tuple(user.split(":")))
        assert answer.status_code == status, answer.text
    refused = asked.post("/tasks/task-0002/discard", json={}, auth=("ci", "token-of-ci"))
    assert refused.json()["error"]["code"] == "CONSOLE-001"
    log = AuditLog(asked.plan.state, asked.plan.folder)
    assert [(it.who, it.via, it.verb, it.failed) for it in log.find()] == [
        ("ci", "api", "discard", True),
        ("ci", "api", "replay", False),
        ("vic", "api", "replay", True),
    ]
    log.close()


def test_cross_site_form_is_rejected(console):
    asked = console()
    keep(asked.plan, letter(1))
    asked.get("/failures")
    token = asked.cookies["celeriac_csrf"]
    path = "/tasks/task-0001/discard"
    assert asked.post(path, data={}).status_code == 403
    assert asked.post(path, data={"csrf": "guessed"}).status_code == 403
    for headers in ({"origin": "http://evil.example"}, {"sec-fetch-site": "cross-site"}, {"origin": "null"}):
        assert asked.post(path, data={"csrf": token}, headers=headers).status_code == 403
        assert asked.post(path, json={}, headers=headers).status_code == 403
    # What a form of another site can send without asking first is not taken for JSON.
    assert asked.post(path, content="{}", headers={"content-type": "text/plain"}).status_code == 403
    assert (
        asked.post(path, data={"csrf": token}, headers={"origin": "http://127.0.0.1:5580"}).status_code == 303
    )


def test_every_response_forbids_third_party_scripts_and_frames(console):
    asked = console()
    for path in ("/", "/failures", "/nothing/here", "/health", "/tasks?state=odd"):
        headers = asked.get(path).headers
        assert "script-src 'self'" in headers["content-security-policy"], path
        assert "unsafe" not in headers["content-security-policy"]
        assert headers["x-frame-options"] == "DENY"
    assert console(host="10.1.2.3:5580", client="10.9.9.9").get("/health").text == "ok\n"


def test_host_application_identifies_the_user(console):
    asked = console(who=lambda scope: None, host="shop.example")
    assert asked.get("/failures").status_code == 403
    asked = console(
        who=lambda scope: Actor("staff", "console", frozenset()), host="shop.example", client="192.0.2.1"
    )
    assert asked.get("/failures").status_code == 200
    keep(asked.plan, letter(1))
    assert asked.post("/tasks/task-0001/discard", json={}).status_code == 403


def test_a_proxy_that_rewrites_the_host_header_does_not_break_forms(console):
    client = console(Console(auth=AUTH, hosts=("ops.example",)))
    for origin, status in (("https://ops.example", 200), ("https://other.example", 403)):
        response = client.post(
            "/queues/low/pause", json={}, auth=("ann", "geheim-1"), headers={"origin": origin}
        )
        assert response.status_code == status


def test_a_malformed_host_is_rejected(console):
    assert console().get("/audit", headers={"host": "[x"}).status_code == 421


def test_another_applications_cookie_does_not_replace_the_csrf_token(console):
    response = console().get("/audit", headers={"cookie": 'prefs={"a":"b","n":1}; celeriac_csrf=existing'})
    assert "celeriac_csrf" not in response.headers.get("set-cookie", "")
