"""An outbox row shares the fate of the caller's other statements, and is stored where the relays read."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest
from sqlalchemy import MetaData, NullPool, create_engine, text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

import celeriac
from celeriac.errors import SendingError
from celeriac.plan import Outbox, Sending
from celeriac.publish.outbox import destination
from celeriac.publish.outbox.relay import OutboxRelay
from servers.pgbouncer_server import running_pgbouncer
from support.messages import take_all


class Shop:
    """Places orders. Each order is a row, and a task whose id is the order's name."""

    def __init__(self, url, folder, plan_url=None):
        self.engine = create_engine(url.replace("postgresql:", "postgresql+psycopg:"), poolclass=NullPool)
        self.sent = []
        sending = Sending(outbox=Outbox(database=plan_url or url))
        self.app = celeriac.create_app(celeriac.Plan(name="shop", folder=folder, sending=sending))

    def send(self, database, name):
        with celeriac.outbox(database):
            self.app.send_task("shop.ship", task_id=name)

    def order(self, database, name):
        database.execute(text("INSERT INTO public.orders VALUES (:name)"), {"name": name})
        self.send(database, name)

    def execute(self, statements):
        with self.engine.begin() as connection:
            connection.exec_driver_sql(statements)

    def column(self, query):
        with self.engine.connect() as connection:
            return sorted(connection.scalars(text(query)))

    def tasks(self, schema="public"):
        """Return the committed tasks: those that a session has sent, and those that are waiting for a relay."""
        self.sent += [message.headers["id"] for message in take_all(self.app)]
        rows = self.column(f"SELECT task_id FROM {schema}.celeriac_outbox")
        return sorted({*rows, *self.sent}) if schema == "public" else rows

    def orders(self):
        return self.column("SELECT name FROM orders")


@pytest.fixture
def url(postgres_server):
    return postgres_server.new_database()


@pytest.fixture
def shop(url, tmp_path, monkeypatch):
    monkeypatch.setattr(OutboxRelay, "wake", lambda *_, **__: None)
    monkeypatch.setattr(destination, "LOOKUP_WAIT_S", 60)
    shop = Shop(url, tmp_path)
    celeriac.outbox_table(MetaData()).create(shop.engine)
    shop.execute("CREATE TABLE orders (name text); CREATE SCHEMA acme")
    shop.execute("CREATE TABLE acme.celeriac_outbox (LIKE celeriac_outbox INCLUDING ALL)")
    return shop


def test_session_writes_the_row_without_a_flush(shop):
    with shop.engine.begin() as connection, Session(connection) as session:
        shop.order(session, "committed by the connection")
    with Session(shop.engine) as session:
        shop.order(session, "expunged")
        session.expunge_all()
        savepoint = session.connection().begin_nested()
        shop.order(session, "rolled back")
        savepoint.rollback()
        session.commit()
    assert shop.tasks() == shop.orders() == ["committed by the connection", "expunged"]


def test_adelay_does_not_outlast_a_transaction_that_rolls_back(shop):
    @celeriac.task(app=shop.app, name="shop.receipt", shared=False)
    def receipt(): ...

    async def charge():
        raise ValueError("card declined")

    async def place_orders(engine):
        for _ in range(10):
            with suppress(ValueError):
                async with engine.begin() as connection:
                    with celeriac.outbox(connection):
                        sending = asyncio.ensure_future(receipt.adelay())
                        await asyncio.gather(sending, charge())
            await sending

    asyncio.run(place_orders(create_async_engine(shop.engine.url, poolclass=NullPool)))
    assert shop.tasks() == []


def test_async_connection_writes_in_statement_order(shop):
    async def place_orders(engine):
        async with engine.connect() as connection:
            shop.send(connection, "only statement")
            await connection.commit()
            shop.send(connection, "rolled back")
            await connection.rollback()
            shop.send(connection, "before savepoint")
            savepoint = await connection.begin_nested()
            shop.send(connection, "in savepoint")
            await savepoint.rollback()
            await connection.commit()
            shop.send(connection, "never committed")

    asyncio.run(place_orders(create_async_engine(shop.engine.url, poolclass=NullPool)))
    assert shop.tasks() == ["before savepoint", "only statement"]


@pytest.mark.parametrize("is_connected", [False, True])
def test_async_session_writes_in_statement_order(shop, is_connected):
    async def use(session):
        if is_connected:
            await session.execute(text("SELECT 1"))

    async def place_orders(engine):
        async with AsyncSession(engine) as session:
            await use(session)
            shop.send(session, "rolled back")
            await session.rollback()
            await use(session)
            shop.send(session, "before savepoints")
            session.expunge_all()
            for name, end in (("in rolled-back savepoint", "rollback"), ("in savepoint", "commit")):
                savepoint = await session.begin_nested()
                await use(session)
                shop.send(session, name)
                await getattr(savepoint, end)()
            savepoint = await (await session.connection()).begin_nested()
            shop.send(session, "in the connection's savepoint")
            await savepoint.rollback()
            await session.commit()
            await use(session)
            shop.send(session, "last statement")
            await session.commit()
        async with engine.begin() as connection, AsyncSession(connection) as session:
            await use(session)
            shop.send(session, "committed by the connection")

    asyncio.run(place_orders(create_async_engine(shop.engine.url, poolclass=NullPool)))
    assert shop.tasks() == [
        "before savepoints",
        "committed by the connection",
        "in savepoint",
        "last statement",
    ]


def test_async_transaction_cannot_commit_without_its_task(shop):
    shop.execute("DROP TABLE celeriac_outbox CASCADE")

    async def place_order(engine):
        async with engine.connect() as connection:
            await connection.execute(text("INSERT INTO orders VALUES ('ann')"))
            shop.send(connection, "ann")
            with suppress(SendingError):
                await connection.execute(text("SELECT 1"))
            with pytest.raises(SendingError, match="SEND-019"):
                await connection.commit()
            await connection.rollback()
            await connection.execute(text("INSERT INTO orders VALUES ('bob')"))
            await connection.commit()

    asyncio.run(place_order(create_async_engine(shop.engine.url, poolclass=NullPool)))
    assert shop.orders() == ["bob"]


def test_every_tenant_writes_to_the_table_that_the_relays_read(shop):
    translated = shop.engine.execution_options(schema_translate_map={None: "acme", "public": "acme"})
    with Session(translated) as session, session.begin():
        shop.order(session, "map")
    with shop.engine.begin() as connection:
        connection.exec_driver_sql("SET LOCAL search_path = acme")
        shop.order(connection, "path")
    options = {"options": "-csearch_path=acme"}
    with create_engine(shop.engine.url, connect_args=options, poolclass=NullPool).begin() as connection:
        shop.order(connection, "startup option")
    assert shop.tasks() == shop.orders() == ["map", "path", "startup option"]
    assert shop.tasks("acme") == []


def test_plan_can_select_another_schema(shop, url, tmp_path):
    other = Shop(url, tmp_path, f"{url}?options=-csearch_path%3Dacme")
    with other.engine.begin() as connection:
        other.order(connection, "ann")
    assert (shop.tasks(), shop.tasks("acme")) == ([], ["ann"])


def test_table_in_tenant_schemas_only_is_refused_at_the_call(shop):
    shop.execute("DROP TABLE celeriac_outbox CASCADE")
    with shop.engine.begin() as connection, pytest.raises(SendingError, match="SEND-019"):
        connection.exec_driver_sql("SET LOCAL search_path = acme, public")
        shop.send(connection, "ann")


def test_database_of_another_tenant_is_refused_at_the_call(shop, url, postgres_server, tmp_path):
    other = Shop(postgres_server.new_database(), tmp_path, url)
    celeriac.outbox_table(MetaData()).create(other.engine)
    with other.engine.begin() as connection, pytest.raises(SendingError, match="SEND-013"):
        other.send(connection, "ann")


@pytest.mark.parametrize("plan_query", ["", "?application_name=relay"])
def test_callers_that_hold_every_pooled_connection_can_write(shop, url, tmp_path, monkeypatch, plan_query):
    # With equal URLs there must be no lookup, so the wait for one can be endless.
    monkeypatch.setattr(destination, "LOOKUP_WAIT_S", 0.1 if plan_query else 3600)
    barrier = threading.Barrier(2, timeout=60)
    with running_pgbouncer(url, tmp_path, sessions=2) as pooled_url:
        pooled = Shop(pooled_url, tmp_path, pooled_url + plan_query)

        def request(name):
            with pooled.engine.begin() as connection:
                connection.exec_driver_sql("SELECT 1")
                barrier.wait()
                pooled.order(connection, name)
                barrier.wait()

        with ThreadPoolExecutor(2) as threads:
            list(threads.map(request, ["ann", "bob"]))
    assert shop.tasks() == shop.orders() == ["ann", "bob"]
