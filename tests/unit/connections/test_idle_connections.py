"""A pool process holds one connection for each server, and only while it has work."""

from contextlib import closing
from pathlib import Path

from celeriac.backends.postgres_database import PostgresDatabase
from celeriac.connections.idle import IDLE_S
from celeriac.connections.redis import open_redis
from celeriac.connections.redis_sharing import share_connections
from celeriac.connections.sql import open_connection, open_engine
from celeriac.system import loops
from celeriac.system.pool_process import SLOT


def assert_one_connection_until_idle(virtual_time, *identify):
    SLOT._register_pool_process()
    seen = set()
    for spell in (1, 2, 3):
        for connection_id in identify * 2:
            seen.add(connection_id())
            virtual_time.advance(IDLE_S - 1)
        assert len(seen) == spell
        virtual_time.advance(2)
        assert not loops._started.get()


def test_redis_clients_share_a_connection_until_it_is_idle(virtual_time, redis_server):
    share_connections()
    assert_one_connection_until_idle(
        virtual_time, *(open_redis(redis_server.url).client_id for _ in range(2))
    )


def test_postgres_stores_share_a_connection_until_it_is_idle(virtual_time, postgres_url):
    engine = open_engine(postgres_url, Path())

    def of_engine():
        with open_connection(engine) as connection:
            return connection.exec_driver_sql("SELECT pg_backend_pid()").scalar()

    def of_results():
        with results._session() as session:
            return session.info.backend_pid

    with closing(PostgresDatabase(postgres_url)) as results:
        assert_one_connection_until_idle(virtual_time, of_engine, of_results)
