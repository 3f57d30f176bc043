"""The console and `celeriac stats` with real workers, including ones that do not use Celeriac."""

import json
import signal
import sys

import httpx
import pytest

from applications.console import BEARER, start_console
from support.waiting import eventually

PLAN = """\
[celeriac]
name = "shop"
imports = ["shop_tasks"]
[queues.default]
[queues.idle]
[pools.web]
queues = ["default"]
executor = "prefork"
concurrency = 1
mingle = false
[pools.none]
queues = ["idle"]
replicas = 0
[records]
arguments = "full"
"""
TASKS = """\
import logging, time
from celery import shared_task, signature

@shared_task(name="shop.spin")
def spin():
    until = time.process_time() + 0.1
    while time.process_time() < until:
        pass
    return 5

@shared_task(name="shop.fail")
def fail():
    logging.getLogger("shop").warning("row 3 has no price")
    raise ValueError("no price")

@shared_task(name="shop.tagged", bind=True)
def tagged(self):
    raise self.retry(countdown=3600)

@shared_task(name="shop.tag")
def tag():
    tagged.apply_async(headers={"celeriac-tags": ["Nightly"]})
    spin.apply_async(headers={"celeriac-tags": "nightly"})

@shared_task(name="shop.hold")
def hold():
    time.sleep(600)

@shared_task(name="shop.start")
def start():
    return (spin.si() | spin.si().set(queue="idle") | fail.si()).delay().id
"""
STOCK_APP = """\
from celery import Celery
app = Celery("stock", broker={broker!r})

@app.task(name="stock.fail")
def fail(number):
    raise ValueError(f"order {{number}} is invalid")
"""


def open_console(shop, *options):
    headers = {"accept": "application/json", **BEARER}
    return httpx.Client(base_url=start_console(shop, *options), headers=headers, timeout=60)


def wait_for(client, path, select):
    return eventually(
        lambda: (response := client.get(path)).is_success and select(response.json()), every=0.3
    )


def act(client, path, **fields):
    """Post an action again while the worker's reply is too late for it to start. Return its error code, if any."""

    def attempt():
        code = client.post(path, json=fields).json().get("error", {}).get("code")
        return code != "CONSOLE-039" and [code]

    return eventually(attempt)[0]


@pytest.mark.full
def test_worker_list_shows_slots_memory_and_draining(project):
    shop = project(plan=PLAN.replace('"prefork"', '"threads"'), tasks=TASKS)
    worker = shop.start_celeriac("worker", "web")
    with open_console(shop) as client:
        assert shop.celeriac("send", "shop.hold").returncode == 0
        (row,) = wait_for(
            client,
            "/workers",
            lambda page: [it for it in page["workers"] if it["oldest_tasks"] and it["memory_bytes"]],
        )
        assert (row["slots"], row["is_draining"]) == (1, False)
        assert [task["task"] for task in row["oldest_tasks"]] == ["shop.hold"]
        path = f"/workers/{row['name']}"
        assert wait_for(client, path, lambda page: page["details"])["can_resize"] is False
        assert act(client, f"{path}/grow") == "CONSOLE-041"
        assert act(client, f"{path}/drain") is None
        wait_for(client, "/workers", lambda page: any(it["is_draining"] for it in page["workers"]))
    worker.signal(signal.SIGKILL)


@pytest.mark.full
def test_results_logs_workflows_usage_and_worker_controls(project):
    shop = project(plan=PLAN, tasks=TASKS)
    shop.start_celeriac("recorder")
    worker = shop.start_celeriac("worker", "web")
    with open_console(shop) as client:
        name = wait_for(client, "/workers", lambda page: page["workers"])[0]["name"]
        # The recorder misses events until it has subscribed.
        eventually(
            lambda: (
                client.post("/send", json={"task": "shop.spin"})
                and client.get("/tasks?state=succeeded").json().get("count")
            ),
            every=1,
        )
        failed, started, _ = (
            "/tasks/" + json.loads(shop.celeriac("send", task, "--json").stdout)["task_id"]
            for task in ("shop.fail", "shop.start", "shop.tag")
        )
        assert wait_for(client, failed, lambda page: page["logs"])[0]["said"] == "row 3 has no price"
        last_step = wait_for(client, started, lambda page: page["result"]).strip("'")
        wait_for(
            client,
            "/tasks?tag=nightly",
            lambda page: {run["lifecycle"] for run in page["runs"]} == {"scheduled", "succeeded"},
        )
        expected = [{"succeeded": 1}, {"succeeded": 1}, {"ready": 1}, {"not sent": 1}]
        wait_for(
            client,
            f"/workflows/{last_step}",
            lambda page: [node["states"] for node in page["nodes"]] == expected,
        )

        def statistics():
            report = json.loads(shop.celeriac("stats", "--json", "--period", "hour").stdout)
            tasks = {row["task"]: row for row in report["tasks"]}
            return {"shop.spin", "shop.fail"} <= tasks.keys() and tasks

        tasks = eventually(statistics, every=0.5)
        assert tasks["shop.spin"]["cpu_s"] >= 0.1
        assert tasks["shop.spin"]["peak_memory_bytes"] > 10 * 2**20
        assert tasks["shop.fail"]["failure_rate"] == 1
        assert "[pools.web]" in shop.celeriac("stats").stdout
        wait_for(client, "/metrics?task=shop.fail", lambda page: sum(page["series"]["failed"]) == 1)

        path = f"/workers/{name}"
        details = wait_for(
            client,
            path,
            lambda page: (found := page["details"]) and "Celeriac" in found["versions"] and found,
        )
        assert details["slots"] == 1
        eventually(lambda: client.get(path, headers={"accept": "text/html"}).is_success)
        eventually(lambda: act(client, f"{path}/shrink") == "CONSOLE-040")
        act(client, f"{path}/grow", slots=2)
        wait_for(client, path, lambda page: page["details"] and page["details"]["slots"] == 3)
        act(client, "/pools/web/grow")
        wait_for(client, path, lambda page: page["details"] and page["details"]["slots"] == 4)
        act(client, f"{path}/drain")
        worker.wait(within=60)


@pytest.mark.full
def test_observe_mode_enables_events_records_history_and_groups_failures(project, redis_server, tmp_path):
    redis_server.flush()
    shop = project()
    shop.environ["XDG_STATE_HOME"] = str(tmp_path / "state")
    (shop.folder / "celeriac.toml").unlink(missing_ok=True)
    shop.write("stock.py", STOCK_APP.format(broker=redis_server.url))
    celery = (sys.executable, "-m", "celery", "-A", "stock")
    shop.start(*celery, "worker", "-P", "threads", "-l", "info", "--without-mingle").wait_for_log("ready.")
    with open_console(shop, "--broker", redis_server.url) as client:
        eventually(
            lambda: "Enable task events" in client.get("/tasks", headers={"accept": "text/html"}).text,
            every=0.5,
        )
        eventually(lambda: client.post("/events/enable", json={}).json().get("data", {}).get("workers"))
        shop.start(sys.executable, "-c", "import stock; stock.fail.delay(1); stock.fail.delay(2)").wait(
            within=60
        )
        groups = wait_for(
            client,
            "/failures",
            lambda page: sum(g["letters"] for g in page["recorded"]) == 2 and page["recorded"],
        )
        assert [(group["task"], group["exception"]) for group in groups] == [("stock.fail", "ValueError")]
        task_id = groups[0]["letter"]
        wait_for(client, f"/tasks/{task_id}", lambda page: not page["troubles"] and page["state"] == "failed")
