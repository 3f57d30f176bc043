import pytest
from service import stand_ins
from service.database import Customer, Session
from service.webhooks import deliver
from sqlalchemy import event


def delivered(customer):
    return [request.data["item"] for request in stand_ins.received(f"{customer}.test")]


@pytest.mark.celeriac("manual")
def test_an_outage_stops_only_its_customer(celeriac_bench, client, operator):
    stand_ins.fail("acme.test")
    for item in ("lamp", "desk", "sofa"):
        client.post("/customers/acme/orders", params={"item": item})
    celeriac_bench.advance("2m")
    client.post("/customers/globex/orders", params={"item": "rug"})
    celeriac_bench.run()
    assert delivered("globex") == ["rug"]
    assert [(row.key, row.state) for row in operator.breakers() if row.key] == [("acme", "open")]

    stand_ins.restore("acme.test")
    operator.reset_breaker("webhooks", key="acme")
    celeriac_bench.advance("2m")
    assert delivered("acme") == ["lamp", "desk", "sofa"]


@pytest.mark.celeriac("manual")
def test_deliveries_continue_without_an_operator(celeriac_bench, client):
    stand_ins.fail("acme.test")
    for item in ("lamp", "desk"):
        client.post("/customers/acme/orders", params={"item": item})
    celeriac_bench.advance("2m")
    stand_ins.restore("acme.test")
    celeriac_bench.advance("15m")
    assert delivered("acme") == ["lamp", "desk"]


@pytest.mark.celeriac("manual")
def test_cancelling_an_event_lets_the_next_one_through(celeriac_bench, client, operator):
    stand_ins.fail("acme.test", 400)
    for item in ("lamp", "desk"):
        client.post("/customers/acme/orders", params={"item": item})
    celeriac_bench.advance("2m")

    stand_ins.restore("acme.test")
    operator.cancel(celeriac_bench.sent.all(deliver)[0].id)
    operator.reset_breaker("webhooks", key="acme")
    celeriac_bench.run()
    assert delivered("acme") == ["desk"]


@pytest.mark.celeriac("manual")
def test_removing_the_url_drops_the_backlog(celeriac_bench, client, operator):
    stand_ins.fail("acme.test")
    for item in ("lamp", "desk"):
        client.post("/customers/acme/orders", params={"item": item})
    celeriac_bench.advance("2m")

    with Session.begin() as session:
        session.get_one(Customer, "acme").webhook_url = None
    celeriac_bench.advance("15m")
    assert not operator.pending(task=deliver.name).tasks


def test_a_rollback_sends_no_event(client, celeriac_sent):
    def refuse(connection):
        raise RuntimeError("the commit failed")

    event.listen(Session.kw["bind"], "commit", refuse)
    with pytest.raises(RuntimeError, match="the commit failed"):
        client.post("/customers/acme/orders", params={"item": "lamp"})
    celeriac_sent.none(deliver)
