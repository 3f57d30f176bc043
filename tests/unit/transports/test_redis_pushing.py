"""The script that pushes messages to one list stores each send once."""

from typing import Any

import pytest
from redis import ConnectionPool, Redis

from celeriac.errors import BrokerError
from celeriac.transports.redis.client import Client
from celeriac.transports.redis.keys import KeyNames
from celeriac.transports.redis.sending import EncodedMessage, MessageInserter


@pytest.fixture
def server(redis_server: Any) -> Any:
    redis_server.flush()
    with Redis.from_url(redis_server.url) as client:
        yield client


def storing(redis_server: Any) -> MessageInserter:
    pool = ConnectionPool(host="127.0.0.1", port=redis_server.port, protocol=2)
    return MessageInserter(Client(pool, "here"), KeyNames())


def send(by: MessageInserter, number: int, *, sender: str = "a", raw: bytes = b"") -> str:
    said = by.insert_messages(sender, number, [EncodedMessage("q", 0, raw or b"%d" % number)])
    return str(said[0], "ascii")


def test_large_messages_are_pushed_intact(redis_server: Any, server: Any) -> None:
    sends = storing(redis_server)
    large = bytes(range(256)) * 40_000
    for number in (1, 2):
        send(sends, number, raw=large)
    assert server.lrange("q", 0, -1) == [large, large]


def test_a_batch_arrives_in_its_order_and_once(redis_server: Any, server: Any) -> None:
    sends, again = storing(redis_server), storing(redis_server)
    for number in range(3):
        batch = [EncodedMessage("q", 0, b"%d" % (number * 1000 + place)) for place in range(1000)]
        sends.insert_messages("a", number + 1, batch)
    again.insert_messages("a", 3, batch)
    assert [int(each) for each in server.lrange("q", 0, -1)] == list(range(2999, -1, -1))


def test_first_attempt_that_arrives_after_the_retry_has_no_effect(redis_server: Any, server: Any) -> None:
    late, other = storing(redis_server), storing(redis_server)
    for number in (1, 2):
        send(late, number)
    assert send(other, 3) == "sent"
    # The first try of number 3 is only now read.
    assert send(late, 3) == "known"
    assert server.lrange("q", 0, -1) == [b"3", b"2", b"1"]


def test_retry_of_a_stored_send_is_deduplicated(redis_server: Any, server: Any) -> None:
    sends, again = storing(redis_server), storing(redis_server)
    for number in (1, 2):
        send(sends, number)
    assert send(again, 2) == "known"
    assert server.llen("q") == 2


def test_messages_between_others_that_need_the_script_arrive_once(redis_server: Any, server: Any) -> None:
    sends = storing(redis_server)
    for number in range(1, 13):
        if number % 4:
            send(sends, number)
        else:
            sends.insert_messages("a", number, [EncodedMessage("q", 0, b"%d" % number, once=f"o{number}")])
    assert sorted(map(int, server.lrange("q", 0, -1))) == list(range(1, 13))


def test_key_of_the_wrong_type_rejects_every_attempt(redis_server: Any, server: Any) -> None:
    sends = storing(redis_server)
    for number in (1, 2):
        send(sends, number)
    server.delete("q")
    server.set("q", "text")
    for _ in range(2):
        with pytest.raises(BrokerError, match="WRONGTYPE"):
            send(sends, 3)
    server.delete("q")
    assert send(sends, 3) == "sent"


def test_lost_connection_is_reported_and_the_next_send_reconnects(redis_server, server, monkeypatch) -> None:
    # After a pause, the client would notice the closed connection before it sends.
    monkeypatch.setattr("celeriac.transports.redis.client._CHECK_AFTER_S", 3600)
    sends = storing(redis_server)
    for number in (1, 2):
        send(sends, number)
    server.client_kill_filter(_type="normal", skipme=True)
    with pytest.raises(BrokerError, match="BROKER-030"):
        send(sends, 3)
    assert send(sends, 3) == "sent"
    assert send(sends, 1, sender="b") == "sent"
    assert server.llen("q") == 4
