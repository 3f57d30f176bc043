"""The private names of Celery mean what we take them for."""

import ssl
import threading

from celery import Celery, chain, chord, group
from celery.schedules import crontab
from redis import SSLConnection

from celeriac import Plan, create_app
from celeriac.internals.celery import (
    CHAIN,
    CHORD,
    default_and_current_apps,
    original_crontab_fields,
    set_default_and_current_apps,
)
from celeriac.internals.configuration import OLD_SETTINGS


def test_current_apps_can_be_saved_and_restored():
    before = default_and_current_apps()
    try:
        app = Celery("looked-at", set_as_current=False)
        app.set_current()
        app.set_default()
        assert default_and_current_apps() == (app, app)
        seen = []
        thread = threading.Thread(target=lambda: seen.append(default_and_current_apps()))
        thread.start()
        thread.join()
        assert seen == [(app, None)]
        set_default_and_current_apps(None, None)
        assert default_and_current_apps() == (None, None)
    finally:
        set_default_and_current_apps(*before)


def test_results_on_the_brokers_server_use_its_tls_settings(tmp_path):
    plan = Plan(broker="redis://cache/0", results="redis://cache/1", folder=tmp_path)
    app = create_app(plan, broker_use_ssl={"ssl_cert_reqs": ssl.CERT_REQUIRED, "ssl_ca_certs": "ca.pem"})
    parameters = app.backend.connparams
    assert issubclass(parameters["connection_class"], SSLConnection)
    assert (parameters["ssl_cert_reqs"], parameters["ssl_ca_certs"]) == (ssl.CERT_REQUIRED, "ca.pem")


def test_canvas_classes_are_recognised():
    app = Celery("canvas", set_as_current=False)
    one = app.signature("one")
    assert isinstance(chain(one, one, app=app), CHAIN)
    assert isinstance(chord(group(one, one), one, app=app), CHORD)


def test_settings_of_celery_3_are_known():
    assert {"CELERY_ALWAYS_EAGER", "BROKER_URL"} <= OLD_SETTINGS


def test_a_crontab_gives_its_fields_as_they_were_written():
    cron = crontab("*/5", "1,2", day_of_week="mon", day_of_month="1-7", month_of_year="*/2")
    assert original_crontab_fields(cron) == ("*/5", "1,2", "1-7", "*/2", "mon")
