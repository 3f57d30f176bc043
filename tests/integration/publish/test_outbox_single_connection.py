"""The outbox works when the application and the relay share a single database connection."""

import pytest
from sqlalchemy import MetaData, create_engine

import celeriac
from celeriac.plan import Outbox, Sending
from celeriac.publish.draining import make_stored_message_sender
from celeriac.publish.outbox import destination
from celeriac.publish.outbox.relay import OutboxRelay, drain_outbox
from celeriac.publish.outbox.store import Outbox as OutboxStore
from servers.pgbouncer_server import running_pgbouncer


@pytest.mark.parametrize("plan_query", ["", "?application_name=relay"], ids=["same-url", "other-url"])
def test_task_is_written_and_published_with_a_pool_of_one(postgres_server, tmp_path, monkeypatch, plan_query):
    monkeypatch.setattr(destination, "LOOKUP_WAIT_S", 0.1 if plan_query else 3600)
    monkeypatch.setattr(OutboxRelay, "wake", lambda *_, **__: None)
    with running_pgbouncer(postgres_server.new_database(), tmp_path, sessions=1) as url:
        engine = create_engine(url.replace("postgresql:", "postgresql+psycopg:"), pool_size=1, max_overflow=0)
        celeriac.outbox_table(MetaData()).create(engine)
        plan = celeriac.Plan(folder=tmp_path, sending=Sending(outbox=Outbox(database=url + plan_query)))
        app = celeriac.create_app(plan)

        with engine.begin() as connection:
            connection.exec_driver_sql("SELECT 1")
            with celeriac.outbox(connection):
                app.send_task("shop.ship")

        store = OutboxStore(plan)
        assert drain_outbox(store, make_stored_message_sender(app)) == (1, False)
        store.close()
        engine.dispose()
