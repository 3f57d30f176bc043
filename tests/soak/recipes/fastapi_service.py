"""The scenarios of examples/recipes/fastapi_service. They also run the commands that the recipes' pages give."""

import os

from fastapi.testclient import TestClient
from service import stand_ins
from service.database import Base, Contact, Customer, Place, Session, engine
from service.external_job import transcode
from service.many_items import import_row
from service.model_api import summarize
from service.nightly_pipeline import choose_day, load_sales
from service.web import app
from service.webhooks import deliver
from sqlalchemy import select

import celeriac
from support.recipe_runner import scenario
from support.waiting import eventually

#: A reply without a body raises an error that no plan retries, and so gives a dead letter at once.
NO_CONTENT = 204

os.environ["POLL_EVERY"] = "1s"
Base.metadata.create_all(engine)
client = TestClient(app)
operator = celeriac.Operator(deliver.app)


def add_customer(name, **columns):
    with Session.begin() as session:
        session.add(Customer(name=name, **columns))


def read_column(query):
    with Session() as session:
        return session.scalars(query).all()


@scenario
def webhooks(system):
    items = [f"item {number}" for number in range(10)]

    def delivered(customer):
        return [request.data["item"] for request in stand_ins.received(f"{customer}.test")]

    def order(customer, items):
        for item in items:
            client.post(f"/customers/{customer}/orders", params={"item": item}).raise_for_status()

    for name in ("acme", "globex"):
        add_customer(name, webhook_url=f"https://{name}.test/events")
    stand_ins.fail("acme.test")
    order("acme", items[:5])
    eventually(lambda: "acme" in system.celeriac("breakers"))
    order("globex", items[:5])
    yield
    order("acme", items[5:])
    order("globex", items[5:])
    eventually(lambda: delivered("globex") == items)
    assert len(stand_ins.received("acme.test", status=503)) == 3

    assert deliver.name in system.celeriac("runs", "--key", "acme")
    waiting = operator.pending(task=deliver.name).tasks
    behind = next(task for task in waiting if task.key == "acme" and task.reason == "concurrency")
    (first,) = operator.find(behind.id).task.holders
    assert first[:8] in system.celeriac("why", behind.id)
    system.celeriac("cancel", first)
    stand_ins.restore("acme.test")
    system.celeriac("breakers", "--reset", "webhooks", "--key", "acme")
    eventually(lambda: delivered("acme") == items[1:])


@scenario
def many_items(system):
    addresses = [f"{number} Main St" for number in range(30)]
    stand_ins.fail("geocoder.test", after=10)
    job = client.post("/imports", json=[*addresses, "Nowhere"]).json()
    eventually(lambda: client.get(f"/imports/{job}").json().get("done", 0) >= 10)
    eventually(lambda: stand_ins.received("geocoder.test", status=503))
    unwanted = client.post("/imports", json=[f"{number} Side St" for number in range(5)]).json()
    eventually(lambda: client.get(f"/imports/{unwanted}").json().get("total") == 5)
    yield
    assert client.get(f"/imports/{job}").json()["total"] == 31
    assert "of 31" in system.celeriac("why", job)
    client.delete(f"/imports/{unwanted}").raise_for_status()

    stand_ins.restore("geocoder.test")
    eventually(lambda: client.get(f"/imports/{job}").json() == {"imported": 30, "failed": ["Nowhere"]})
    assert client.get(f"/imports/{unwanted}").json()["state"] == "REVOKED"
    assert sorted(read_column(select(Place.address))) == sorted(addresses)
    assert len(stand_ins.received("geocoder.test")) == 31

    stand_ins.fail("geocoder.test", NO_CONTENT)
    job = client.post("/imports", json=["1 Late St"]).json()
    eventually(lambda: client.get(f"/imports/{job}").json() == {"imported": 0, "failed": ["1 Late St"]})
    (letter,) = eventually(lambda: operator.dead_letters(task=import_row.name))
    assert operator.replay_warnings(letter.id) == []
    stand_ins.restore("geocoder.test")
    system.celeriac("dead", "replay", "--task", import_row.name, "--yes")
    eventually(lambda: "1 Late St" in read_column(select(Place.address)))


@scenario
def model_api(system):
    stand_ins.fail("model.test", 429)
    summaries = celeriac.send_many(summarize.s(f"document {number}") for number in range(50))
    eventually(lambda: stand_ins.received("model.test", status=429))
    yield
    stand_ins.restore("model.test")
    eventually(lambda: len(stand_ins.received("model.test")) >= 20)
    assert client.post("/chat", params={"prompt": "Hello"}).json() == "About Hello"
    waiting = [summary for summary in summaries if not summary.ready()]
    assert "rate" in system.celeriac("why", waiting[-1].id)

    eventually(lambda: all(summary.successful() for summary in summaries), within=120)
    accepted = stand_ins.received("model.test")
    refused = stand_ins.received("model.test", status=429)
    assert len(accepted) == 51
    # Only the requests that were in flight, one for each slot, may follow a 429 within its 10 seconds.
    starts = sorted(request.at for request in accepted + refused)
    assert len([at for at in starts if at < starts[0] + 10]) <= 4
    assert len([at for at in starts if at < starts[0] + 55]) <= 45 + 1

    stand_ins.fail("model.test", NO_CONTENT)
    late = summarize.delay("A report")
    eventually(lambda: operator.dead_letters(task=summarize.name))
    stand_ins.restore("model.test")
    system.celeriac("dead", "replay", "--task", summarize.name, "--yes")
    eventually(lambda: summarize.AsyncResult(late.id).successful())


@scenario
def customer_sync(system):
    def contacts(customer):
        return sorted(read_column(select(Contact.id).filter_by(customer=customer)))

    stand_ins.fail("crm.test", after=2)
    stand_ins.put("contacts of initech", 10)
    add_customer("initech", crm_token="initech")
    eventually(lambda: len(stand_ins.received("crm.test", status=503)) >= 3)
    add_customer("hooli", crm_token="revoked")
    yield
    assert contacts("initech") == [1, 2, 3, 4]
    assert operator.search(key="initech", task="service.customer_sync.sync").count == 1
    assert "service.customer_sync.sync" in system.celeriac("runs", "--key", "initech")

    stand_ins.restore("crm.test")
    eventually(lambda: contacts("initech") == list(range(1, 11)))
    cursors = [request.data["cursor"] for request in stand_ins.received("crm.test")]
    assert [cursor for cursor in cursors if cursor != "10"] == ["0", "2", "4", "6", "8"]
    eventually(lambda: read_column(select(Customer.crm_token).filter_by(name="hooli")) == [None])

    stand_ins.put("contacts of renewed", 3)
    client.put("/customers/hooli/crm", json={"token": "renewed"}).raise_for_status()
    eventually(lambda: contacts("hooli") == [1, 2, 3])

    system.celeriac("schedule", "pause", "sync")
    eventually(lambda: not operator.pending(task="service.customer_sync.*").tasks)
    stand_ins.put("contacts of renewed", 4)
    system.celeriac("schedule", "run", "sync")
    eventually(lambda: contacts("hooli") == [1, 2, 3, 4])


@scenario
def nightly_pipeline(system):
    def reported():
        return [request.path for request in stand_ins.received("accounting.test")]

    def backfill(start, end):
        system.celeriac("schedule", "run", "nightly", "--from", start, "--to", end)

    stand_ins.fail("accounting.test")
    backfill("2026-03-02", "2026-03-03")
    eventually(lambda: len(operator.dead_letters(task=load_sales.name)) >= 2)
    yield
    stand_ins.restore("accounting.test")
    # The first night is backfilled, so the replay must leave it out.
    backfill("2026-03-02", "2026-03-02")
    eventually(lambda: "/days/2026-03-01" in reported())
    outcome = operator.replay([letter.id for letter in operator.dead_letters(task=load_sales.name)])
    assert len(outcome.skipped) == 1
    operator.discard(outcome.skipped)
    eventually(lambda: "/days/2026-03-02" in reported())
    backfill("2026-03-02", "2026-03-04")
    system.celeriac("schedule", "run", "nightly")
    eventually(lambda: f"/days/{choose_day()}" in reported())
    nights = [path for path in reported() if path.startswith("/days/2026-03")]
    assert nights == ["/days/2026-03-01", "/days/2026-03-02", "/days/2026-03-03"]


@scenario
def external_job(system):
    def jobs(method):
        return [request.path for request in stand_ins.received("transcoder.test") if request.method == method]

    # They outnumber the pool's four slots.
    videos = ("intro", "outro", "trailer", "teaser", "unwanted", "broken")
    results = {video: transcode.delay(video) for video in videos}
    eventually(lambda: set(jobs("GET")) == set(jobs("PUT")) and len(jobs("PUT")) == 6)
    stand_ins.fail("transcoder.test")
    eventually(lambda: stand_ins.received("transcoder.test", status=503))
    yield
    assert "submit" in system.celeriac("why", results["intro"].id)
    system.celeriac("cancel", results["unwanted"].id)
    for video in videos[:4]:
        stand_ins.put(f"state of {video}", "done")
    stand_ins.put("state of broken", "failed")
    stand_ins.restore("transcoder.test")

    eventually(lambda: all(result.ready() for result in results.values()))
    assert [result.state for result in results.values()] == ["SUCCESS"] * 4 + ["REVOKED", "FAILURE"]
    eventually(lambda: sorted(jobs("DELETE")) == sorted(jobs("PUT")))
    assert len(jobs("PUT")) == 6

    stand_ins.put("state of broken", "done")
    (letter,) = eventually(lambda: operator.dead_letters(task=transcode.name))
    system.celeriac("dead", "replay", letter.id, "--from-start", "--yes")
    # A result object keeps the failure that it has read.
    eventually(lambda: transcode.AsyncResult(results["broken"].id).successful())
    assert len(set(jobs("PUT"))) == 7
    assert sorted(jobs("DELETE")) == sorted(jobs("PUT"))

    late = transcode.delay("late")
    eventually(lambda: len(jobs("PUT")) == 8)
    stand_ins.fail("transcoder.test", NO_CONTENT)
    (letter,) = eventually(lambda: operator.dead_letters(task_id=late.id))
    stand_ins.put("state of late", "done")
    stand_ins.restore("transcoder.test")
    system.celeriac("dead", "replay", letter.id, "--yes")
    eventually(lambda: transcode.AsyncResult(late.id).successful())
    assert len(jobs("PUT")) == 8
    assert sorted(jobs("DELETE")) == sorted(jobs("PUT"))
