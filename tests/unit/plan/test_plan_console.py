"""What `check` proves of the console."""

import pytest

from celeriac.plan import Console, Oidc, Plan, Pool, Queue, check

PROVIDER = {
    "issuer": "https://login.example.com",
    "client_id": "console",
    "client_secret": "geheim",
    "url": "https://console.example.com",
    "allow": ("@example.com", "group:ops", "ann@example.org"),
}


def found(**console):
    plan = Plan(
        queues={"default": Queue()}, pools={"web": Pool(queues=("default",))}, console=Console(**console)
    )
    return [(problem.code, problem.at.removeprefix("Plan.")) for problem in check(plan)]


def test_a_console_that_works_has_no_problem():
    assert found() == []
    assert found(address="0.0.0.0:5580", auth="ann:geheim", roles={"ann": "operator, reveal, limit"}) == []
    assert found(address="0.0.0.0:5580", oidc=Oidc(**PROVIDER), url_prefix="/ops/tasks") == []
    assert found(oidc=Oidc()) == [], "a provider that only production has"
    assert found(oidc=Oidc(**{**PROVIDER, "issuer": "http://localhost:8080/realms/shop"})) == []


@pytest.mark.parametrize(
    ("console", "code", "at"),
    [
        ({"address": "here"}, "PLAN-200", "console.address"),
        ({"auth": "ann:geheim,bo:geheim"}, "PLAN-980", "console.auth"),
        ({"auth": "ann:geheim-1, ann:geheim-2"}, "PLAN-980", "console.auth"),
        ({"address": "0.0.0.0:5580"}, "PLAN-201", "console.address"),
        ({"address": "0.0.0.0:5580", "oidc": Oidc()}, "PLAN-201", "console.address"),
        ({"oidc": Oidc(**{**PROVIDER, "allow": ()})}, "PLAN-248", "console.oidc"),
        ({"url_prefix": "https://example.com/ops"}, "PLAN-249", "console.url_prefix"),
        ({"oidc": Oidc(**{**PROVIDER, "allow": ("example.com",)})}, "PLAN-250", "console.oidc.allow"),
        ({"roles": {"ann": "boss"}}, "PLAN-202", "console.roles.ann"),
        ({"oidc": Oidc(**{**PROVIDER, "client_secret": ""})}, "PLAN-204", "console.oidc.client_secret"),
        ({"oidc": Oidc(**{**PROVIDER, "url": ""})}, "PLAN-204", "console.oidc.url"),
        ({"oidc": Oidc(**{**PROVIDER, "issuer": "login.example.com"})}, "PLAN-205", "console.oidc.issuer"),
        ({"oidc": Oidc(**{**PROVIDER, "url": "http://console.example.com"})}, "PLAN-205", "console.oidc.url"),
    ],
)
def test_invalid_console_settings_are_reported(console, code, at):
    assert (code, at) in found(**console)
