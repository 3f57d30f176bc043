"""Signing in by OpenID Connect, with a provider that answers over HTTP."""

import json
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from operator import attrgetter
from urllib.parse import parse_qsl, urlsplit

import httpx
import pytest
from authlib.oauth2.rfc6749 import OAuth2Request
from joserfc import jwt
from joserfc.jwk import ECKey
from msgspec.structs import replace

from applications.console import keep, letter, made_in
from celeriac.console import signin
from celeriac.plan import Console, Oidc
from servers.redis_server import free_port

provider_mock = pytest.importorskip("oidc_provider_mock")

URL = "http://127.0.0.1:5580"
HTML = {"accept": "text/html"}
USERS = [
    provider_mock.User(sub="1", claims={"email": "ann@shop.example", "email_verified": True}),
    provider_mock.User(
        sub="2", claims={"email": "vic@shop.example", "email_verified": "true", "groups": ["support"]}
    ),
    provider_mock.User(sub="3", claims={"email": "ann@shop.example", "email_verified": False}),
    provider_mock.User(sub="4"),
    provider_mock.User(sub="5", claims={"email": "ann@shop.example", "email_verified": "false"}),
    provider_mock.User(sub="6", claims={"email": "ann@shop.example"}),
    provider_mock.User(sub="7", claims={"email": "Ann@Shop.example", "email_verified": True}),
]


@pytest.fixture(scope="module")
def issuer():
    with (
        provider_mock.run_server_in_thread(user_claims=USERS) as server,
        pytest.MonkeyPatch.context() as patch,
    ):
        # The mock still reads these attributes, which Authlib 1.10 has moved.
        for name in ("redirect_uri", "data"):
            patch.setattr(OAuth2Request, name, property(attrgetter(f"payload.{name}")), raising=False)
        yield f"http://localhost:{server.server_port}"


@pytest.fixture
def console(tmp_path, issuer, client_of):
    oidc = Oidc(issuer=issuer, client_id="console", client_secret="geheim", url=URL)

    def make(**changes):
        settings = Console(
            auth="ci:token-of-ci", roles={"ann@shop.example": "operator"}, oidc=replace(oidc, **changes)
        )
        return client_of(made_in(tmp_path, console=settings), base_url=URL)

    return make


def post_to_provider(url, data):
    return httpx.post(url, data=data, timeout=60)


def sign_in(console, user, to="/failures?since=1h"):
    """Go to a page as a browser does, say at the provider who one is, and give the answer to what comes back."""
    asked = console.get(to, headers=HTML)
    to_provider = console.get(asked.headers["location"]).headers["location"]
    return console.get(post_to_provider(to_provider, data={"sub": user}).headers["location"])


def test_sign_in_returns_to_the_requested_page_with_the_permissions_of_the_plan(console):
    asked = console()
    keep(asked.plan, letter(1), letter(2))
    assert sign_in(asked, "1").headers["location"] == f"{URL}/failures?since=1h"
    page = asked.get("/failures", headers=HTML)
    assert page.status_code == 200
    assert "ann@shop.example" in page.text
    assert asked.post("/tasks/task-0001/replay", json={}).status_code == 200
    assert asked.post("/signout").text.startswith("You are signed out.")
    assert asked.get("/failures", headers=HTML).status_code == 303


def test_copied_cookie_is_refused_by_every_console_after_signing_out(console):
    own, other, second_browser = console(), console(), console()
    sign_in(own, "1")
    sign_in(second_browser, "1")
    copied = {"cookie": f"celeriac_session={own.cookies['celeriac_session']}"}
    assert other.get("/audit", headers=copied).status_code == 200
    own.post("/signout")
    for client in (own, other):
        assert client.post("/queues/low/pause", json={}, headers=copied).status_code == 401
    assert second_browser.get("/audit").status_code == 200


@pytest.mark.parametrize("allow", [(), ("@hop.example", "@example", "group:sales", "ic@shop.example")])
def test_an_account_that_the_plan_does_not_name_is_rejected(console, allow):
    client = console(allow=allow)
    assert "CONSOLE-037" in sign_in(client, "2").text
    assert client.get("/audit").status_code == 401


def test_removing_a_user_from_the_plan_ends_their_session(console):
    before, after = console(allow=("*",)), console()
    sign_in(before, "2")
    after.cookies = before.cookies
    assert (before.get("/audit").status_code, after.get("/audit").status_code) == (200, 401)


def test_addresses_are_compared_without_regard_to_case(console):
    client = console()
    sign_in(client, "7")
    assert client.post("/queues/low/pause", json={}).status_code == 200


def test_the_first_of_two_tabs_can_finish_signing_in(console):
    client = console()
    first = client.get("/signin?to=/queues").headers["location"]
    client.get("/signin?to=/audit")
    response = client.get(post_to_provider(first, data={"sub": "1"}).headers["location"])
    assert response.headers["location"] == f"{URL}/queues"


@pytest.mark.full(except_for=["@SHOP.example", "group:support"])
@pytest.mark.parametrize("entry", ["vic@shop.example", "@SHOP.example", "group:support", "*"])
def test_the_allow_list_admits_viewers(console, entry):
    asked = console(allow=(entry,))
    keep(asked.plan, letter(1))
    sign_in(asked, "2")
    assert asked.get("/failures").status_code == 200
    assert asked.post("/tasks/task-0001/replay", json={}).json()["error"]["code"] == "CONSOLE-001"


@pytest.mark.parametrize("user", ["3", "4", "5", "6"])
def test_unverified_or_missing_email_cannot_sign_in(console, user):
    asked = console()
    assert sign_in(asked, user).status_code == 403
    assert asked.get("/failures").status_code == 401


def test_api_clients_use_a_token_and_anonymous_requests_are_rejected(console):
    asked = console()
    assert asked.get("/failures", headers={"authorization": "Bearer token-of-ci"}).status_code == 200
    assert asked.get("/failures", headers={"authorization": "Bearer other"}).status_code == 401
    assert asked.get("/failures", headers={"accept": "application/json"}).status_code == 401
    asked.cookies["celeriac_session"] = "eyJ1c2VyIjogWyJhbm4iLCA5ZTk5XX0=.made.up"
    assert asked.get("/failures").status_code == 401


def test_unsolicited_provider_response_does_not_sign_in(console):
    first, second = console(), console()
    to_provider = first.get("/signin").headers["location"]
    back = post_to_provider(to_provider, data={"sub": "1"}).headers["location"]
    assert second.get(back).status_code == 403
    denied = post_to_provider(first.get("/signin").headers["location"], data={"action": "deny"})
    assert first.get(denied.headers["location"]).status_code == 403


def test_return_url_must_be_a_console_page(console):
    asked = console()
    begun = asked.get("/signin", params={"to": "@evil.example/"}).headers["location"]
    back = asked.get(post_to_provider(begun, data={"sub": "1"}).headers["location"])
    assert urlsplit(back.headers["location"]).netloc == urlsplit(URL).netloc


def test_a_session_ends_after_some_hours(console, monkeypatch):
    monkeypatch.setattr(signin, "_SESSION_S", 0.5)
    asked = console()
    sign_in(asked, "1")
    time.sleep(0.6)
    assert asked.get("/failures").status_code == 401


def test_unreachable_provider_is_reported(console):
    answer = console(issuer=f"http://127.0.0.1:{free_port()}").get("/signin")
    assert (answer.status_code, "CONSOLE-032" in answer.text) == (503, True)


class StandIn(ThreadingHTTPServer):
    """A provider that signs in one user without asking, and can give itself another name."""

    def __init__(self):
        super().__init__(("127.0.0.1", 0), StandInHandler)
        self.url = self.issuer = f"http://127.0.0.1:{self.server_port}"
        self.key = ECKey.generate_key(auto_kid=True)
        self.claims = {"email": "vic@shop.example", "email_verified": True}
        self.listed_scopes = self.granted_scopes = ["openid", "email", "profile"]
        self.requests = []


class StandInHandler(BaseHTTPRequestHandler):
    def do_GET(self):
        provider, url = self.server, urlsplit(self.path)
        if url.path == "/authorize":
            asked = dict(parse_qsl(url.query))
            provider.requests.append(asked)
            is_granted = set(asked["scope"].split()) <= set(provider.granted_scopes)
            answer = "code=1" if is_granted else "error=invalid_scope"
            self.send_response(302)
            self.send_header("location", f"{asked['redirect_uri']}?state={asked['state']}&{answer}")
            self.end_headers()
        elif url.path == "/keys":
            self.reply(keys=[provider.key.as_dict(private=False)])
        else:
            self.reply(
                issuer=provider.issuer,
                jwks_uri=f"{provider.url}/keys",
                authorization_endpoint=f"{provider.url}/authorize",
                token_endpoint=f"{provider.url}/token",
                scopes_supported=provider.listed_scopes,
                id_token_signing_alg_values_supported=["ES256"],
            )

    def do_POST(self):
        self.rfile.read(int(self.headers["content-length"]))
        provider, now = self.server, int(time.time())
        asked = provider.requests[-1]
        claims = {"iss": provider.issuer, "aud": "console", "sub": "1", "iat": now, "exp": now + 600}
        claims |= {"nonce": asked["nonce"], **provider.claims}
        if "groups" in asked["scope"].split():
            claims["groups"] = ["support"]
        token = jwt.encode({"alg": "ES256", "kid": provider.key.kid}, claims, provider.key)
        self.reply(access_token="1", token_type="Bearer", id_token=token)

    def reply(self, **document):
        self.send_response(200)
        self.send_header("content-type", "application/json")
        self.end_headers()
        self.wfile.write(json.dumps(document).encode())

    def log_message(self, *_):
        pass


@pytest.fixture
def stand_in():
    with StandIn() as provider:
        threading.Thread(target=provider.serve_forever, args=(0.01,), daemon=True).start()
        yield provider
        provider.shutdown()


def sign_in_at(provider, client):
    response = client.get("/signin?to=/queues")
    while response.headers.get("location", "").startswith(provider.url):
        response = client.get(httpx.get(response.headers["location"], timeout=60).headers["location"])
    return response


def test_the_groups_scope_is_requested_only_if_the_plan_names_a_group(console, stand_in):
    stand_in.listed_scopes = stand_in.granted_scopes = [*stand_in.listed_scopes, "groups"]
    for entry in ("group:support", "@shop.example"):
        client = console(issuer=stand_in.url, allow=(entry,))
        sign_in_at(stand_in, client)
        assert client.get("/audit").status_code == 200
    assert ["groups" in asked["scope"] for asked in stand_in.requests] == [True, False]


def test_a_provider_without_the_groups_scope_is_not_asked_for_it(console, stand_in):
    response = sign_in_at(stand_in, console(issuer=stand_in.url, allow=("group:support",)))
    assert [asked["scope"] for asked in stand_in.requests] == ["openid email profile"]
    assert (response.status_code, 'did not send a "groups" claim' in response.text) == (403, True)


def test_sign_in_continues_without_a_groups_scope_that_this_client_may_not_use(console, stand_in):
    stand_in.listed_scopes = [*stand_in.listed_scopes, "groups"]
    stand_in.claims["groups"] = ["support"]
    response = sign_in_at(stand_in, console(issuer=stand_in.url, allow=("group:support",)))
    assert response.headers["location"] == f"{URL}/queues"


def test_a_provider_that_refuses_every_scope_ends_the_sign_in(console, stand_in):
    stand_in.listed_scopes, stand_in.granted_scopes = ["groups"], []
    response = sign_in_at(stand_in, console(issuer=stand_in.url, allow=("group:support",)))
    assert (len(stand_in.requests), "CONSOLE-031" in response.text) == (2, True)


@pytest.mark.parametrize(
    ("claims", "entry", "is_admitted"),
    [
        ({"hd": "shop.example"}, "@Shop.example", True),
        ({}, "@shop.example", False),
        ({"hd": "other.example"}, "@shop.example", False),
        ({}, "vic@shop.example", True),
        ({"email": "vic@gmail.com"}, "@gmail.com", True),
    ],
)
def test_a_domain_admits_only_the_google_accounts_that_it_manages(
    console, stand_in, monkeypatch, claims, entry, is_admitted
):
    monkeypatch.setattr(signin, "_GOOGLE_ISSUERS", (stand_in.url,))
    stand_in.claims |= claims
    client = console(issuer=stand_in.url, allow=(entry,))
    response = sign_in_at(stand_in, client)
    assert client.get("/audit").status_code == (200 if is_admitted else 401)
    assert ("is not managed by shop.example" in response.text) != is_admitted


def test_a_personal_google_account_loses_its_session_when_only_its_domain_is_still_allowed(
    console, stand_in, monkeypatch
):
    monkeypatch.setattr(signin, "_GOOGLE_ISSUERS", (stand_in.url,))
    before = console(issuer=stand_in.url, allow=("vic@shop.example",))
    after = console(issuer=stand_in.url, allow=("@shop.example",))
    sign_in_at(stand_in, before)
    after.cookies = before.cookies
    assert (before.get("/audit").status_code, after.get("/audit").status_code) == (200, 401)


@pytest.mark.parametrize("name", ["https://accounts.google.com", "accounts.google.com"])
def test_google_is_recognized_by_both_of_its_names(name):
    assert signin._domain_of_account({"iss": name}, "vic@shop.example") == "gmail.com"


def test_a_provider_with_another_issuer_is_reported(console, stand_in):
    stand_in.issuer = f"{stand_in.url}/tenant"
    answer = console(issuer=stand_in.url).get("/signin")
    assert (answer.status_code, "CONSOLE-075" in answer.text) == (503, True)


@pytest.mark.parametrize(("in_plan", "at_provider"), [("/", ""), ("", "/")])
def test_a_final_slash_of_the_issuer_makes_no_difference(console, stand_in, in_plan, at_provider):
    stand_in.issuer = stand_in.url + at_provider
    client = console(issuer=stand_in.url + in_plan, allow=("*",))
    assert sign_in_at(stand_in, client).headers["location"] == f"{URL}/queues"
