"""The console reports problems and outages instead of hiding them."""

import re
import threading
import time
from datetime import timedelta

import pytest

from applications.console import app_of, plan_in, record
from celeriac.console.context import ConsoleContext
from celeriac.control.acting import ROLES, Actor
from celeriac.doctor import run_rules
from celeriac.plan import Policy, Records, Schedule
from celeriac.records import Description, Run, RunEvent
from celeriac.runtime import System
from celeriac.transports.admin import ConsumerState
from support.waiting import eventually

JSON = {"accept": "application/json"}


def test_the_overview_has_the_doctors_findings_and_names_pauses(console):
    client = console()
    app = app_of(client.plan)
    app.send_task("shop.import_row", [{}])
    client.post("/pauses", json={"name": "shop.*"})

    def matching_overview():
        # Either examination can time out on a slow machine, or find a problem that has only just begun.
        overview = client.get("/", headers=JSON).json()
        assert not overview["troubles"]
        expected = [
            it.code for it in run_rules(System.loaded(client.plan, app)).findings if it.level == "trouble"
        ]
        assert [finding["code"] for finding in overview["findings"]] == expected != []
        return overview

    overview = eventually(matching_overview, every=0.5)
    assert "No workers are running." in overview["sentence"]
    assert "1 pause is active." in overview["sentence"]


def test_only_workers_are_listed_as_workers(console, monkeypatch):
    consumers = [
        ConsumerState(id=name, name=name, host="host", pid=1, queues=queues, unacked=0, running=0)
        for name, queues in (
            ("host:1", ("celeriac.dead",)),
            ("host:2", ()),
            ("paused-1@host", ()),
            ("web-1@host", ("default",)),
        )
    ]
    monkeypatch.setattr("celeriac.control.fleet.workers.list_live_consumers", lambda *_: consumers)
    workers = console().get("/workers", headers=JSON).json()["workers"]
    assert [worker["name"] for worker in workers] == ["paused-1@host", "web-1@host"]


def test_a_frozen_store_causes_an_error_response_and_the_route_recovers(console, monkeypatch):
    client, thawed = console(), threading.Event()
    with monkeypatch.context() as frozen:
        frozen.setattr("celeriac.console.deadline.REQUEST_TIMEOUT_S", 0.05)
        frozen.setattr("celeriac.records.AuditLog.find", lambda *_: thawed.wait(60) and [])
        frozen.setattr("celeriac.control.policies.pausing.pause", lambda *_: thawed.wait(60))
        responses = [client.get("/audit", headers=JSON) for _ in range(10)]
        action = client.post("/queues/low/pause", json={})
        thawed.set()
    assert {
        (response.status_code, response.json()["error"]["code"]) for response in [*responses, action]
    } == {(503, "CONSOLE-033")}
    assert "may still complete" in action.json()["error"]["message"]
    eventually(lambda: client.get("/audit").status_code == 200)


def test_a_slow_read_is_shared_and_does_not_outlive_an_action(tmp_path):
    context, released = (
        ConsoleContext(plan_in(tmp_path), lambda: pytest.fail("no app is needed")),
        threading.Event(),
    )
    assert context.cached_read("key", lambda: released.wait(60) and "old", timeout_s=0).error
    assert context.cached_read("key", lambda: "duplicate", timeout_s=0.1).value is None
    context.invalidate_cache()
    assert context.cached_read("key", lambda: "new", timeout_s=60).value == "new"
    released.set()


def test_the_limit_of_one_key_is_changed_and_a_viewer_does_not_see_the_key(console, client_of):
    client = console(tasks={"shop.*": Policy(concurrency=2, key="row")})
    viewer = client_of(client.plan, lambda _: Actor("viewer", may=ROLES["viewer"]))
    client.post("/limits/shop.*/change", json={"concurrency": 5, "key": "tenant-7"})
    limits = client.get("/limits", headers=JSON).json()["limits"]
    assert [(limit["concurrency"], limit["has_own_limit"]) for limit in limits] == [(2, False), (5, True)]
    assert "tenant-7" in client.get("/limits").text
    for page in ("/limits", "/audit"):
        assert "shop.*" in (text := viewer.get(page).text)
        assert "tenant-7" not in text
    client.post("/limits/shop.*/change", json={"key": "tenant-7"})
    assert len(client.get("/limits", headers=JSON).json()["limits"]) == 1


def test_the_form_in_a_keys_row_changes_only_that_key(console):
    client = console(tasks={"shop.*": Policy(concurrency=1, rate="9/s", key="row")})
    for key in ("acme ", "acme ", "acme"):
        app_of(client.plan).tasks["shop.import_row"].delay(key)
    rows = re.findall(r'class="part">.*?</tr>', client.get("/limits").text, re.DOTALL)
    (row,) = (row for row in rows if 'value="acme "' in row)
    fields = dict(re.findall(r'name="(key|rate)" value="([^"]*)"', row))
    client.post(re.search(r'action="([^"]+)"', row)[1], json=fields | {"concurrency": 5})
    (group,) = client.get("/limits", headers=JSON).json()["groups"]
    values = {
        each["key"]: (each["concurrency"], each["own_rate"]) for each in (group["total"], *group["parts"])
    }
    assert values == {None: (1, None), "acme": (1, None), "acme ": (5, None)}


def test_limits_are_changed_and_pauses_are_resumed(console):
    client = console(tasks={"shop.*": Policy(concurrency=2)})
    client.post("/limits/shop.*/change", json={"concurrency": 5})
    client.post("/pauses", json={"kind": "key", "name": "tenant-7", "until": None})
    page = client.get("/limits", headers=JSON).json()
    assert [(limit["concurrency"], limit["is_changed"]) for limit in page["limits"]] == [(5, True)]
    assert "tenant-7" in client.get("/limits").text
    assert client.post(f"/pauses/{page['pauses'][0]['id']}/resume", json={}).status_code == 200
    client.post("/limits/shop.*/change", json={})
    page = client.get("/limits", headers=JSON).json()
    assert (page["pauses"], page["limits"][0]["concurrency"]) == ([], 2)


def test_a_schedule_shows_its_outcomes_and_omits_a_skipped_run(console):
    schedule = Schedule(task="shop.import_row", every=timedelta(days=100), args=({},))
    client = console(records=Records(), schedules={"report": schedule})
    description = Description(True, 1.0, "shop.import_row")
    failed = (RunEvent(time.time(), "failed"),)
    record(client.plan, *(Run(task_id=name, history=failed, description=description) for name in "ab"))
    skipped = client.post("/schedules/report/skip", json={}).json()["data"]["skipped"]
    page = client.get("/schedules", headers=JSON).json()
    assert page["outcomes"]["report"]["recent"] == {"failed": 2}
    assert page["upcoming"]["report"][0] == skipped + 100 * 86400
    assert client.get("/schedules").status_code == 200


def test_the_first_page_has_all_schedules_of_the_plan(console, monkeypatch):
    monkeypatch.setattr("celeriac.console.pages.schedules._PAGE_SIZE", 1)
    client = console(schedules=dict.fromkeys("bdf", Schedule(task="shop.import_row", every="1h", args=[{}])))
    for name in "ac":
        client.post("/schedules", json={"name": name, "task": "shop.import_row", "every": "1h", "args": [{}]})
    first = client.get("/schedules", headers=JSON).json()
    second = client.get(f"/schedules?after={first['after']}", headers=JSON).json()
    assert {row["name"] for row in first["schedules"]} - {"celery.backend_cleanup"} == set("abdf")
    assert ([row["name"] for row in second["schedules"]], second["after"]) == (["c"], None)


def test_stored_schedules_are_set_searched_paged_edited_and_deleted(console, monkeypatch):
    monkeypatch.setattr("celeriac.console.pages.schedules._PAGE_SIZE", 2)
    client = console(records=Records(arguments="none"))
    fields = {
        "task": "shop.import_row",
        "cron": "0 9 * * mon",
        "jitter": "10m",
        "args": [{"to": "ann@example.org"}],
    }
    for name in ("eu/1", "eu/2", "eu/3", "us/1"):
        assert client.post("/schedules", json={"name": name, **fields}).json()["data"] == {"is_changed": True}
    assert (
        client.post("/schedules", json={"name": "x", **fields, "cron": "9"}).json()["error"]["code"]
        == "PLAN-051"
    )
    first = client.get("/schedules?q=EU", headers=JSON).json()
    second = client.get(f"/schedules?q=EU&after={first['after']}", headers=JSON).json()
    assert [row["name"] for row in first["schedules"] + second["schedules"]] == ["eu/1", "eu/2", "eu/3"]
    for path in ("/schedules", "/schedules/eu/1", "/set-schedule?name=eu/1"):
        for page in (client.get(path), client.get(path, headers=JSON)):
            assert page.status_code == 200
            assert "ann@" not in page.text
    assert all(f'name="{key}"' in client.get("/set-schedule").text for key in Schedule.__struct_fields__)
    form = client.get("/set-schedule?name=eu/1", headers=JSON).json()["fields"]
    assert client.post("/schedules", json=form).json()["data"] == {"is_changed": False}
    assert client.post("/schedules", json={**form, "name": "copy"}).json()["error"]["code"] == "CONSOLE-038"
    assert len(client.get("/schedules/eu/1", headers=JSON).json()["upcoming"]) == 10
    assert client.post("/schedules/eu/1/delete", json={}).is_success
    assert client.get("/schedules/eu/1").status_code == 404
