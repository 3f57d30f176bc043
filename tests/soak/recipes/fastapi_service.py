"""The scenarios of examples/recipes/fastapi_service. They also run the commands that the recipes' pages give."""

from fastapi.testclient import TestClient
from service import stand_ins
from service.database import Base, Customer, Session, engine
from service.web import app
from service.webhooks import deliver

import celeriac
from support.recipe_runner import scenario
from support.waiting import eventually

Base.metadata.create_all(engine)
client = TestClient(app)
operator = celeriac.Operator(deliver.app)


def add_customer(name, **columns):
    with Session.begin() as session:
        session.add(Customer(name=name, **columns))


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

    stand_ins.restore("acme.test")
    system.celeriac("breakers", "--reset", "webhooks", "--key", "acme")
    eventually(lambda: delivered("acme") == items)
