"""Deploy marks and split charts, backfills, the origin of a schedule, and resizing a pool."""

import json
import re
import sys
import time
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace

import pytest

from applications.console import record
from celeriac.console.charts import find_deploys
from celeriac.control.fleet import workers
from celeriac.control.scheduling.origins import describe_origin
from celeriac.plan import Plan, Records, Schedule
from celeriac.records import Description, EventDetail, Run, RunEvent

JSON = {"accept": "application/json"}


def attempt(task, queue, ago, release, state="succeeded"):
    at = time.time() - ago
    event = RunEvent(at, state, "web-1@host", 1, run_s=0.2, detail=EventDetail(release=release))
    return Run(task_id=f"{task}-{ago}", history=(event,), description=Description(True, at, task, queue))


def charts(client, query):
    found = re.findall(r"data-chart='([^']*)'", client.get(f"/metrics?{query}").text)
    return {chart["title"].split()[0]: chart for chart in map(json.loads, found)}


def totals(chart):
    return {name: sum(filter(None, values)) for name, _, values in chart["lines"]}


@pytest.mark.parametrize("period", ["live", "hour"])
def test_charts_mark_deploys_and_are_split(console, period):
    client = console(records=Records())
    record(
        client.plan,
        attempt("shop.mail", "default", 500, "v1"),
        attempt("shop.mail", "default", 300, "v2"),
        attempt("shop.import_row", "low", 100, "v2", "failed"),
    )
    by_task, by_queue = (charts(client, f"period={period}&split={split}") for split in ("task", "queue"))
    assert (totals(by_task["Throughput"]), totals(by_task["Failures"])) == (
        {"shop.mail": 2},
        {"shop.import_row": 1},
    )
    assert by_task["Throughput"]["lines"][0][1] != by_task["Failures"]["lines"][0][1], (
        "one colour for each task"
    )
    assert (totals(by_queue["Throughput"]), totals(by_queue["Failures"])) == ({"default": 2}, {"low": 1})
    for chart in (*by_task.values(), *charts(client, f"period={period}&queue=low").values()):
        assert [release for _, release in chart["marks"]] == ["v2"]
    page = client.get(f"/metrics?period={period}&task=shop.mail").text
    assert ("queue=default" in page, "queue=low" in page) == (True, False)
    assert client.get("/metrics?split=colour").status_code == 400


@pytest.mark.parametrize(
    ("intervals", "marks"),
    [
        (["a1", "a1 a2", "a1 a2", "a2"], [(1, "2")]),
        (["a1", "a2", "a1"], [(1, "2"), (2, "1")]),
        (["a1 b1", "a2", "a2", "b2"], [(1, "2")]),
        (["a2 b1", "a2", "b1", "a2"], []),
    ],
    ids=["rolling", "rollback", "quiet queue", "pool on an older release"],
)
def test_a_deploy_is_marked_once(intervals, marks):
    runs = [(at, queue, release) for at, text in enumerate(intervals) for queue, release in text.split()]
    assert list(find_deploys(runs)) == marks


def test_missed_day_is_sent_once(console):
    client = console(schedules={"nightly": Schedule(task="shop.import_row", cron="0 3 * * *", args=({},))})
    day = f"{datetime.now(UTC) - timedelta(days=3):%Y-%m-%d}"
    assert "Send missed runs" in client.get("/schedules/nightly").text
    said = [client.post("/schedules/nightly/backfill", json={"from": day}).json()["said"] for _ in range(2)]
    assert said == ["Sent 1 of 1 past occurrence.", "Sent 0 of 1 past occurrence. Left out: 1 ready."]
    assert client.post("/schedules/nightly/backfill", json={"from": "monday"}).status_code == 400


def test_schedule_lists_its_runs_for_missed_days_and_no_future_skip(console):
    nightly = Schedule(task="shop.import_row", cron="0 3 * * *", timezone="Asia/Tokyo", args=({},))
    client, day = console(schedules={"nightly": nightly}), f"{datetime.now(UTC) - timedelta(days=3):%Y-%m-%d}"
    sent = client.post("/schedules/nightly/backfill", json={"from": day}).json()["data"]["occurrences"][0]
    page = client.get("/schedules/nightly", headers={"accept": "application/json"}).json()
    assert (page["schedule"]["task_id"], page["schedule"]["state"]) == (sent["task_id"], "new")
    assert ">never<" not in client.get("/schedules").text

    client.post("/schedules/nightly/skip", json={})
    page = client.get("/schedules/nightly", headers={"accept": "application/json"}).json()
    assert [(it["slot"], it["task_id"]) for it in page["past"]] == [(sent["slot"], sent["task_id"])]
    assert re.search(r"The next run is at \S+ 03:00:00 JST", client.get("/schedules/nightly").text)


@pytest.mark.parametrize("scheduler", [None, "redbeat.RedBeatScheduler"])
def test_pages_offer_only_what_works_with_another_scheduler(console, scheduler):
    nightly = Schedule(task="shop.import_row", cron="0 3 * * *")
    client = console(
        schedules={"nightly": nightly}, celery={"beat_scheduler": scheduler} if scheduler else {}
    )
    text = client.get("/schedules").text + client.get("/schedules/nightly").text
    assert "Run now" in text
    assert (">never<" in client.get("/").text) == (scheduler is None)
    for part in ("nightly/pause", "nightly/skip", "nightly/backfill", "New schedule", "catch_up", "Past occ"):
        assert (part in text) == (scheduler is None), part


def test_origin_of_a_schedule_has_its_file_and_line(tmp_path, monkeypatch):
    source = tmp_path / "celeriac.toml"
    source.write_text('[queues.default]\n\n[schedules.nightly]\ntask = "a"\nevery = "1d"\n')
    assert describe_origin(Plan(source=source), "nightly", "plan").endswith(
        "celeriac.toml:3, [schedules.nightly]"
    )
    (tmp_path / "beat.py").write_text(
        "schedule = {\n    'hourly': {},\n}\napp.add_periodic_task(5, ping.s())\n"
    )
    monkeypatch.setitem(sys.modules, "shop_beat", SimpleNamespace(__file__=str(tmp_path / "beat.py")))
    for name, place in {"hourly": "beat.py:2,", "ping()": "beat.py:4,", "built": "the app,"}.items():
        assert describe_origin(Plan(folder=tmp_path), name, "code").startswith(place)


def test_pool_resize_names_the_workers_that_did_not_reply(console, monkeypatch):
    grown = []

    def send(app, command, names, **arguments):
        grown.extend((name, arguments["n"]) for name in names if command == "pool_grow")
        return {name: {"ok": "", "pool": {"max-concurrency": 2}} for name in names if name != "web-2@host"}

    live = [SimpleNamespace(name=f"{name}@host") for name in ("web-1", "web-2", "web-3", "web-slow-1")]
    monkeypatch.setattr(workers, "live_workers", lambda *_: live)
    monkeypatch.setattr(workers, "_send_remote_control_command", send)
    client = console()
    assert client.post("/pools/web/grow", json={"slots": 4}).json()["said"] == (
        "Added 4 slots to 2 of 3 workers, until each restarts. Worker web-2@host did not reply, and was not changed."
    )
    assert grown == [("web-1@host", 4), ("web-3@host", 4)]
    assert client.post("/pools/web/shrink", json={"slots": 2}).json()["error"]["code"] == "CONSOLE-040"
    assert client.post("/pools/other/grow", json={}).status_code == 404
    entry = client.get("/audit", headers=JSON).json()["entries"][-1]
    assert (entry["about"], entry["outcome"]) == ("pool web", "added 4 slots on 2 of 3 workers")


def test_prefork_worker_that_has_shrunk_to_one_slot_keeps_it(console, monkeypatch):
    pool = {"implementation": "celery.concurrency.prefork:TaskPool", "max-concurrency": 4, "processes": [7]}
    monkeypatch.setattr(
        "celeriac.control.fleet.workers._send_remote_control_command",
        lambda app, command, names, **_: {name: {"ok": "", "pool": pool} for name in names},
    )
    assert "CONSOLE-040" in console().post("/workers/web-1@host/shrink", json={}).text
