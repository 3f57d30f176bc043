"""What kinds of brokers can do, as an address tells it and as a connection does."""

import pytest
from kombu.connection import Connection
from msgspec.structs import replace

from celeriac.plan.brokers import (
    BROKERS,
    STOCK_REDIS,
    capabilities_of,
    connection_capabilities,
    is_host_local_store,
)
from celeriac.transports.location import to_kombu_url_and_transport


@pytest.mark.parametrize("scheme", BROKERS)
def test_connection_has_the_capabilities_of_its_url(scheme):
    url = f"{scheme}:///broker.db" if scheme == "sqlite" else f"{scheme}://localhost"
    located = to_kombu_url_and_transport(url)
    connection = (
        Connection(located.url, transport=located.transport)
        if located
        else Connection(url, ssl=scheme == "amqps")
    )

    # Which scaler of KEDA can ask it depends on how it is addressed.
    assert replace(connection_capabilities(connection), scaler=None) == replace(
        capabilities_of(url), scaler=None
    )


def test_stock_redis_transport_is_distinguished_from_celeriacs():
    assert connection_capabilities(Connection("redis://localhost")) is STOCK_REDIS
    assert capabilities_of("redis://localhost", "redis") is STOCK_REDIS
    assert capabilities_of("redis://localhost", None).stores_once


def test_of_an_unknown_broker_no_more_is_expected_than_of_any_transport():
    unknown = capabilities_of("kafka://localhost")

    assert unknown.name == "kafka"
    assert not (unknown.stores_once or unknown.confirms or unknown.bounded)


@pytest.mark.parametrize(
    ("url", "local"),
    [
        ("sqlite:///a.db", True),
        ("file:///results", True),
        ("cache+memory://", True),
        ("redis://host", False),
        ("postgresql+psycopg://host/db", False),
    ],
)
def test_files_and_memory_are_out_of_reach_for_other_hosts(url, local):
    assert is_host_local_store(url) is local
