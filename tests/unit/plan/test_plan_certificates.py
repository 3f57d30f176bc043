"""What a plan says of TLS to its servers."""

import ssl

import pytest
from celery import Celery

import celeriac
from celeriac.app.checks.ineffective_setups import find_unchecked_certificates
from celeriac.app.checks.verification import require_plan_in_effect
from celeriac.errors import PlanError
from celeriac.plan import Plan, check
from celeriac.transports.settings import BrokerSettings


@pytest.mark.parametrize("checks", ["none", "CERT_NONE"])
def test_unverified_certificate_is_warned_of_at_its_key(checks):
    problems = check(Plan(broker=f"rediss://h/0?ssl_cert_reqs={checks}&connect_timeout=5", results="rpc://"))
    assert [(problem.code, problem.severity) for problem in problems] == [("PLAN-086", "warning")]
    problems = check(Plan(results=f"rediss://h/0?ssl_cert_reqs={checks}"))
    assert [problem.code for problem in problems] == ["PLAN-086"]


def test_client_and_server_certificates_are_set_in_the_url():
    url = "rediss://h/0?ssl_cert_reqs=required&ssl_ca_certs=/a.pem&ssl_certfile=/c.pem&ssl_keyfile=/k.pem"
    assert check(Plan(broker=url)) == []


URL = "rediss://127.0.0.1:1/0"
CHECKED = {"ssl_cert_reqs": ssl.CERT_REQUIRED}


def adopted(planned_url: str, **settings) -> Celery:
    app = Celery(broker=URL, set_as_current=False)
    app.conf.update(settings)
    return celeriac.adopt(app, Plan(app="shop", broker=planned_url))


@pytest.mark.parametrize(
    ("planned_url", "settings", "expected"),
    [
        (URL, {"broker_use_ssl": CHECKED, "redis_backend_use_ssl": CHECKED}, []),
        (URL, {"broker_use_ssl": CHECKED, "result_backend": "rediss://127.0.0.1:1/1"}, []),
        (
            URL,
            {"broker_use_ssl": CHECKED, "result_backend": "rediss://127.0.0.1:2/1"},
            [("PLAN-085", "error")],
        ),
        (URL, {"broker_use_ssl": {"ssl_cert_reqs": ssl.CERT_NONE}}, [("PLAN-086", "warning")]),
        ("rediss://", {}, [("PLAN-085", "warning")]),
    ],
)
def test_tls_settings_of_the_app_count(planned_url, settings, expected):
    problems = find_unchecked_certificates(adopted(planned_url, **settings))
    assert [(problem.code, problem.severity) for problem in problems] == expected


def test_worker_refuses_a_planned_url_that_neither_it_nor_the_app_secures():
    with pytest.raises(PlanError, match="PLAN-085"):
        require_plan_in_effect(adopted(URL))


def test_sender_refuses_a_planned_url_until_the_app_secures_it():
    app = adopted(URL)
    with pytest.raises(PlanError, match="PLAN-085"):
        app.send_task("shop.add", ignore_result=True)
    with pytest.raises(PlanError, match="PLAN-085"):
        app.control.ping()

    app.conf.broker_use_ssl = CHECKED

    assert app.connection_for_write().ssl == CHECKED


def test_sender_accepts_a_url_that_only_the_app_names():
    assert adopted("rediss://").connection_for_write().port == 1


def test_command_refuses_a_planned_url_that_no_app_secures(tmp_path):
    with pytest.raises(PlanError, match="PLAN-085"):
        BrokerSettings.from_plan(Plan(app="shop", broker=URL, folder=tmp_path))


def test_list_of_brokers_cannot_rely_on_the_app():
    problems = check(Plan(app="shop", broker=(URL, "rediss://127.0.0.1:2/0?ssl_cert_reqs=required")))
    assert "PLAN-085" in [problem.code for problem in problems]


def test_tls_settings_of_the_plan_count():
    assert check(Plan(broker=URL, celery={"broker_use_ssl": {"ssl_cert_reqs": "required"}})) == []
