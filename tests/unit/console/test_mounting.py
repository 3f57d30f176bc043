"""The console inside other applications, and its description for programs."""

import json
import re

import pytest
from flask import Flask
from starlette.applications import Starlette
from starlette.routing import Mount
from starlette.testclient import TestClient

from applications.console import app_of, keep, letter, made_in, relax_timeouts
from celeriac.console import asgi
from celeriac.control.acting import Actor
from celeriac.integrations.flask import Celeriac, serve_console
from celeriac.plan import Console


@pytest.fixture(autouse=True)
def _patient(monkeypatch):
    relax_timeouts(monkeypatch)


def links(html):
    return set(re.findall(r'(?:href|src|action)="(/[^"]*)"', html))


def test_an_asgi_application_mounts_it_at_a_path(tmp_path):
    plan = made_in(tmp_path)
    keep(plan, letter(1))
    console = asgi(plan, lambda: app_of(plan), lambda _: Actor("ann"))
    site = TestClient(
        Starlette(routes=[Mount("/ops", console)]), base_url="http://127.0.0.1", client=("127.0.0.1", 1)
    )
    page = site.get("/ops/failures")
    assert page.status_code == 200
    assert all(link.startswith("/ops/") for link in links(page.text)), links(page.text)
    for link in links(page.text):
        assert site.get(link).status_code == 200, link
    discarded = site.post("/ops/tasks/task-0001/discard", json={}).json()
    assert discarded["at"] == "/ops/tasks/task-0001"
    console.state.site.close()


@pytest.mark.parametrize(("auth", "status"), [("", 403), ("ann:secret", 200)])
def test_mounted_console_does_not_trust_a_local_connection(tmp_path, auth, status):
    plan = made_in(tmp_path, console=Console(auth=auth))
    console = asgi(plan, lambda: app_of(plan))
    site = TestClient(
        Starlette(routes=[Mount("/ops", console)]), base_url="http://127.0.0.1", client=("127.0.0.1", 1)
    )
    for reply in (
        site.get("/ops/failures", auth=("ann", "secret")),
        site.post("/ops/queues/low/pause", json={}, auth=("ann", "secret")),
    ):
        assert reply.status_code == status
        assert ("CONSOLE-072" in reply.text) == (not auth)
    assert site.get("/ops/openapi.json", auth=("ann", "secret")).status_code == 200
    console.state.site.close()


def test_flask_console_without_users_is_refused(tmp_path):
    app = Flask("shop", root_path=str(tmp_path))
    app.config["CELERIAC_PLAN"] = made_in(tmp_path)
    Celeriac(app)
    serve_console(app, "/ops")
    assert "CONSOLE-072" in app.test_client().get("/ops/failures").text


@pytest.mark.parametrize("may", [frozenset(), frozenset({"discard"})])
def test_a_flask_application_serves_it_to_the_users_it_knows(tmp_path, may):
    app = Flask("shop", root_path=str(tmp_path))
    app.config["CELERIAC_PLAN"] = made_in(tmp_path)
    Celeriac(app)
    serve_console(app, "/ops", lambda: Actor("ann", "console", may))
    keep(app.config["CELERIAC_PLAN"], letter(1))
    client = app.test_client()
    page = client.get("/ops/failures")
    assert page.status_code == 200
    assert all(link.startswith("/ops/") for link in links(page.text))
    token = re.search(r"celeriac_csrf=([^;]+)", page.headers["set-cookie"])[1]
    pressed = client.post("/ops/tasks/task-0001/discard", data={"csrf": token})
    assert pressed.status_code == (303 if may else 403)
    assert (
        client.get("/ops/tasks/invoice%2F7", headers={"accept": "application/json"}).json["id"] == "invoice/7"
    )


@pytest.mark.parametrize("path", ["/ops/failures", "/failures"])
def test_url_prefix_works_whether_or_not_the_proxy_strips_it(console, path):
    client = console(console=Console(url_prefix="ops/"))
    page = client.get(path)
    assert page.status_code == 200
    assert links(page.text)
    for link in links(page.text):
        assert link.startswith("/ops/")
    assert client.get(next(link for link in links(page.text) if link.endswith(".css"))).status_code == 200
    assert client.post("/ops/queues/low/pause", json={}).json()["at"] == "/ops/queues"


@pytest.mark.full
def test_each_page_and_button_is_described_for_programs(tmp_path):
    plan = made_in(tmp_path)
    client = TestClient(
        asgi(plan, lambda: app_of(plan), lambda _: Actor("ann")),
        base_url="http://127.0.0.1",
        client=("127.0.0.1", 1),
        follow_redirects=False,
    )
    told = client.get("/openapi.json").json()
    assert told["openapi"].startswith("3.1")
    known = set(told["components"]["schemas"])
    referred = set(re.findall(r'"#/components/schemas/([^"]+)"', json.dumps(told)))
    assert referred <= known
    for path, methods in told["paths"].items():
        filled = re.sub(r"{\w+}", "none", path)
        for method in methods:
            answer = client.request(
                method, filled, json={} if method == "post" else None, headers={"accept": "application/json"}
            )
            assert answer.status_code in (200, 400, 404), (method, path, answer.text)
            assert answer.json() is not None
    client.app.state.site.close()
