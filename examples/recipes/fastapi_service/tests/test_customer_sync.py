import pytest
from service import stand_ins
from service.customer_sync import sync, sync_all
from service.database import Contact, Customer, Session
from sqlalchemy import delete, select, update


@pytest.fixture(autouse=True)
def tokens(database):
    with Session.begin() as session:
        session.execute(update(Customer).values(crm_token=Customer.name))
    stand_ins.put("contacts of acme", 5)
    stand_ins.put("contacts of globex", 3)


def contacts(customer):
    with Session() as session:
        return session.scalars(select(Contact.id).filter_by(customer=customer).order_by(Contact.id)).all()


@pytest.mark.celeriac("manual")
def test_a_revoked_token_stops_one_customer(celeriac_bench, client):
    stand_ins.put("contacts of acme", None)
    celeriac_bench.advance("1h")
    assert contacts("globex") == [1, 2, 3]
    assert len(stand_ins.received("crm.test", status=401)) == 1

    stand_ins.put("contacts of new-token", 2)
    client.put("/customers/acme/crm", json={"token": "new-token"})
    celeriac_bench.run()
    assert contacts("acme") == [1, 2]


@pytest.mark.celeriac("manual")
def test_runs_do_not_pile_up_during_an_outage(celeriac_bench, celeriac_sent):
    stand_ins.fail("crm.test", after=1)
    for _ in range(3):
        sync_all.delay()
        celeriac_bench.run()
    celeriac_sent.one(sync, args=["acme"])

    stand_ins.restore("crm.test")
    celeriac_bench.drain()
    assert contacts("acme") == [1, 2, 3, 4, 5]


def test_the_next_run_starts_at_the_cursor(celeriac_bench):
    sync.delay("acme")
    stand_ins.put("contacts of acme", 6)
    sync.delay("acme")
    cursors = [request.data["cursor"] for request in stand_ins.received("crm.test")]
    assert cursors == ["0", "2", "4", "5", "5", "6"]


def test_an_interrupted_run_continues(celeriac_resumable):
    def reset():
        with Session.begin() as session:
            session.execute(delete(Contact))
            session.execute(update(Customer).values(crm_cursor=0))

    celeriac_resumable(sync.s("acme"), reset=reset, state=lambda: contacts("acme"))
    assert contacts("acme") == [1, 2, 3, 4, 5]
