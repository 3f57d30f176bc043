"""What the console shows of a task before any event of it has been recorded."""

import time

import pytest

from applications.console import app_of, keep, letter, record
from celeriac.app.pending_stores.broker import BrokerPendingStore
from celeriac.control.explaining.why import explain
from celeriac.pending import UnsupportedOperation
from celeriac.plan import Policy, Records, Retry
from celeriac.records import Description, EventDetail, PlannedStep, Run, RunEvent, Tag
from support.waiting import eventually

JSON = {"accept": "application/json"}


def tagged(*tags):
    return {"headers": {"celeriac-tags": list(tags)}}


def listed(client, query):
    return sorted(run["id"] for run in client.get(f"/tasks?{query}", headers=JSON).json()["runs"])


@pytest.mark.parametrize(
    ("arguments", "shown", "row"),
    [
        ("full", {"args": "({'sku': 7},)", "kwargs": "{'source': 'zoe'}"}, "{'sku': 7}, 'source': 'zoe'"),
        ("redacted", {"args": "({'…3': 7},)", "kwargs": "{'source': '…3'}"}, "{'…3': 7}, 'source': '…3'"),
        ("none", {"args": "…", "kwargs": "…"}, ""),
    ],
)
def test_waiting_task_shows_its_arguments_as_the_plan_allows(console, arguments, shown, row):
    client = console(records=Records(arguments=arguments))
    app = app_of(client.plan)
    task_id = app.tasks["shop.import_row"].delay({"sku": 7}, source="zoe").id
    assert client.get(f"/tasks/{task_id}", headers=JSON).json()["arguments"] == shown
    assert client.get("/tasks?state=ready", headers=JSON).json()["runs"][0]["arguments"] == row
    assert "zoe" in client.get(f"/tasks/{task_id}?reveal=true").text
    assert "zoe" not in repr(explain(client.plan, app, task_id))


def test_task_that_expired_in_its_queue_is_explained_as_expired(console):
    client = console()
    app = app_of(client.plan)
    expired, waiting = (app.send_task("shop.other", expires=seconds).id for seconds in (0.001, 3600))
    page = eventually(
        lambda: (page := client.get(f"/tasks/{expired}", headers=JSON).json())["state"] == "expired" and page
    )
    assert "Its message is still in queue default, and will be discarded." in page["sentence"]
    assert client.get(f"/tasks/{waiting}", headers=JSON).json()["verdict"] == "waiting"


def test_tag_selects_the_same_tasks_for_the_list_and_for_a_bulk_action(console):
    client = console(records=Records())
    app = app_of(client.plan)
    app.send_task("shop.other", task_id="ready", **tagged("Tenant:7", "nightly"))
    app.send_task("shop.other", task_id="later", countdown=3600, **tagged("tenant:7"))
    app.send_task("shop.other", task_id="other", **tagged("tenant:70"))
    for task_id, detail in {
        "done": EventDetail(tags=(Tag("tenant:7"),)),
        "similar": EventDetail(tags=(Tag("tenant:70"),), result='{"tag":"tenant:7"}'),
    }.items():
        record(
            client.plan, Run(task_id=task_id, history=(RunEvent(time.time(), "succeeded", detail=detail),))
        )
    assert listed(client, "tag=TENANT:7") == ["done", "later", "ready"]
    assert 'href="/tasks?tag=nightly"' in client.get("/tasks/ready").text
    operation = client.post("/tasks/cancel", json={"tag": "tenant:7"}).json()["at"]
    eventually(lambda: client.get(operation, headers=JSON).json()["state"] == "done")
    assert listed(client, "state=ready,scheduled") == ["other"]


def test_search_by_tag_reports_when_it_stopped_early(console, monkeypatch):
    monkeypatch.setattr("celeriac.control.listing.search._CONTENT_SCAN_MAX", 2)
    client = console()
    app = app_of(client.plan)
    for _ in range(3):
        app.send_task("shop.other")
    keep(client.plan, letter(1, **tagged("nightly")), letter(2))
    page = client.get("/tasks?tag=nightly", headers=JSON).json()
    assert [run["id"] for run in page["runs"]] == ["task-0001"]
    assert page["gaps"] == ["Only 2 pending tasks were searched for the tag. Add a task name or a queue."]


def test_bulk_confirmation_counts_a_queue_that_is_too_long_to_list(console, monkeypatch):
    monkeypatch.setattr("celeriac.control.listing.search._SCAN_MAX", 1)
    client = console()
    app = app_of(client.plan)
    for queue in ("low", "low", "low", "default"):
        app.send_task("shop.other", queue=queue)
    assert "Cancel 3 tasks matching" in client.get("/tasks?state=ready&queue=low").text


def test_unsent_step_does_not_take_the_state_of_the_step_before_it(console):
    client = console(records=Records())
    app = app_of(client.plan)
    last = (app.signature("shop.first") | app.signature("shop.last")).delay()
    with app.connection_for_read() as connection, connection.channel() as channel:
        message = channel.basic_get("default")
        page = client.get(f"/tasks/{last.id}", headers=JSON).json()
        assert page["facts"]["comes after"] == message.headers["id"]
        assert page["state"] is None
        assert "Cancel task" in client.get(f"/tasks/{last.id}").text


def test_broker_that_cannot_be_searched_is_not_reported_as_empty(console, monkeypatch):
    def unsupported(*_):
        raise UnsupportedOperation("BROKER-641", "This broker provides no way to search its queues.")

    for method in ("find", "scan"):
        monkeypatch.setattr(BrokerPendingStore, method, unsupported)
    client, now = console(records=Records()), time.time()
    steps = EventDetail(steps=(PlannedStep(0, "shop.second", "second"), PlannedStep(1, "shop.last", "last")))
    first = (RunEvent(now, "received", detail=steps), RunEvent(now + 1, "succeeded"))
    deferred = (RunEvent(now, "returned", detail=EventDetail(blocked="rate")),)
    record(client.plan, Run(task_id="first", history=first), Run(task_id="deferred", history=deferred))
    app_of(client.plan).send_task("shop.other")
    assert "the search is incomplete" in client.get("/tasks?state=ready").text
    nodes = client.get("/workflows/first", headers=JSON).json()["nodes"]
    assert [node["states"] for node in nodes] == [{"succeeded": 1}, {"not received": 1}, {"not sent": 1}]
    assert "was blocked (rate)" in client.get("/tasks/deferred", headers=JSON).json()["sentence"]


def test_page_names_the_next_retry_and_the_user_who_cancelled(console):
    client = console(records=Records(), tasks={"shop.import_row": Policy(retry=Retry(limit=5))})
    app = app_of(client.plan)
    app.send_task("shop.import_row", [{}], task_id="order", countdown=3600, retries=2)
    app.backend.mark_as_retry("order", ValueError("no"))
    history = tuple(RunEvent(time.time(), state, "web-1@host", 2) for state in ("running", "retrying"))
    record(
        client.plan, Run(task_id="order", history=history, description=Description(task="shop.import_row"))
    )
    assert client.get("/tasks/order", headers=JSON).json()["facts"]["next attempt"] == "retry 2 of 5"
    client.post("/tasks/order/cancel", json={})
    assert client.get("/tasks/order", headers=JSON).json()["facts"]["cancelled by"].endswith("(api)")


def test_task_in_a_shrinking_queue_has_an_estimated_start(console, monkeypatch):
    monkeypatch.setattr(
        "celeriac.console.trends.QueueDrainEstimator.estimate_seconds_until_empty", lambda *_: 40.0
    )
    client = console()
    app = app_of(client.plan)
    ids = [app.send_task("shop.other").id for _ in range(4)]
    facts = client.get(f"/tasks/{ids[2]}", headers=JSON).json()["facts"]
    assert facts["estimated start"].startswith("within 20")
