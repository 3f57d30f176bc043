"""The notifier keeps reporting while its stores or one of its addresses are silent."""

import json
from contextlib import closing

import pytest

from celeriac.app import create_app
from celeriac.doctor import run_rules, select_rules
from celeriac.doctor.notifying.notifier import Notifier
from celeriac.plan import Plan, Pool, Queue
from celeriac.plan.tables.observing import Alerts
from celeriac.records.incidents import read_incidents
from celeriac.runtime import System
from faults.network_proxy import NetworkLink
from servers.http_receiver import running_http_receiver

SHOP = {"name": "shop", "queues": {"default": Queue()}, "pools": {"web": Pool(queues=("default",))}}


@pytest.mark.full(except_for=["cut"])
@pytest.mark.parametrize("fault", [{}, {"requests": False}], ids=["cut", "replies dropped"])
def test_silent_address_delays_no_other_and_is_retried(fault, tmp_path, monkeypatch, eventually):
    monkeypatch.setattr("celeriac.doctor.notifying.delivery.TIMEOUT_S", 4.0)
    with running_http_receiver() as hook, NetworkLink(f"http://127.0.0.1:{hook.port}") as link:
        alerts = Alerts(notify=(f"{link.url}/far", f"http://127.0.0.1:{hook.port}/near"))
        plan = Plan(**SHOP, folder=tmp_path, alerts=alerts)
        with closing(create_app(plan)) as app, closing(Notifier(System.loaded(plan, app))) as notifier:
            notifier._examine = lambda: run_rules(
                System.loaded(plan, app), (), select_rules(["queue-unread"]), 60
            )
            app.send_task("mail", queue="default")
            link.cut(**fault)
            eventually(lambda: notifier.check() or hook.bodies("/near"))
            far = read_incidents(plan)[0].notifications[0]
            assert (far.delivered_at, bool(far.error)) == (None, True)
            link.heal()
            eventually(lambda: notifier.check() or read_incidents(plan)[0].notifications[0].delivered_at)
    assert hook.bodies("/far")


@pytest.mark.full
def test_outage_of_every_store_is_announced_once_and_recorded_afterwards(
    postgres_url, tmp_path, monkeypatch, eventually
):
    monkeypatch.setattr("celeriac.doctor.notifying.tracking.QUIET_S", 0)
    with running_http_receiver() as hook, NetworkLink(postgres_url) as link:
        alerts = Alerts(notify=(f"http://127.0.0.1:{hook.port}/",))
        plan = Plan(**SHOP, folder=tmp_path, broker=link.url, alerts=alerts)
        with closing(create_app(plan)) as app, closing(Notifier(System.loaded(plan, app))) as notifier:
            notifier.check()
            link.cut()
            eventually(lambda: notifier.check() or hook.posts, within=200)
            link.heal()
            eventually(lambda: notifier.check() or any(each.ended_at for each in read_incidents(plan)))
    messages = [(each["event"], each["kind"]) for each in map(json.loads, hook.bodies("/"))]
    assert messages == [("opened", "broker-away"), ("ended", "broker-away")]
