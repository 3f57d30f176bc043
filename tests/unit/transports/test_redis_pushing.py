"""Messages that are stored without a script, as surely and as often as with one."""

from __future__ import annotations

from typing import Any

import pytest
from redis import ConnectionPool, Redis

from celeriac.errors import BrokerError
from celeriac.transports.redis.keys import KeyNames
from celeriac.transports.redis.pushing import FastPublishClient
from celeriac.transports.redis.sending import EncodedMessage, MessageInserter


@pytest.fixture
def server(redis_server: Any) -> Any:
    redis_server.flush()
    with Redis.from_url(redis_server.url) as client:
        client.config_resetstat()
        yield client


class Counting(FastPublishClient):
    """Counts the scripts that it runs: the server's own figures are also those of whom earlier tests left there."""

    scripts = 0

    def run_script(self, *args: Any, **options: Any) -> Any:
        self.scripts += 1
        return super().run_script(*args, **options)


def storing(redis_server: Any, **user: str) -> MessageInserter:
    pool = ConnectionPool(host="127.0.0.1", port=redis_server.port, protocol=2, **user)
    return MessageInserter(Counting(pool, "here"), KeyNames())


def send(
    by: MessageInserter, number: int, *, sender: str = "a", is_new: bool = True, raw: bytes = b""
) -> str:
    said = by.insert_messages(sender, number, [EncodedMessage("q", 0, raw or b"%d" % number)], is_new=is_new)
    return str(said[0], "ascii")


def scripts_run(by: MessageInserter) -> int:
    return by._server.scripts  # type: ignore[attr-defined,no-any-return]


def test_from_the_second_message_on_no_script_is_run(redis_server: Any, server: Any) -> None:
    sends = storing(redis_server)
    assert [send(sends, number) for number in range(1, 6)] == ["sent"] * 5
    assert server.lrange("q", 0, -1) == [b"5", b"4", b"3", b"2", b"1"]
    assert scripts_run(sends) == 1


def test_large_messages_are_pushed_intact_without_a_script(redis_server: Any, server: Any) -> None:
    sends = storing(redis_server)
    large = bytes(range(256)) * 40_000
    for number in (1, 2):
        send(sends, number, raw=large)
    assert server.lrange("q", 0, -1) == [large, large]
    assert scripts_run(sends) == 0


def test_a_batch_arrives_in_its_order_and_once(redis_server: Any, server: Any) -> None:
    sends, again = storing(redis_server), storing(redis_server)
    for number in range(3):
        batch = [EncodedMessage("q", 0, b"%d" % (number * 1000 + place)) for place in range(1000)]
        sends.insert_messages("a", number + 1, batch, is_new=True)
    again.insert_messages("a", 3, batch)
    assert [int(each) for each in server.lrange("q", 0, -1)] == list(range(2999, -1, -1))
    assert scripts_run(sends) <= 2


def test_first_attempt_that_arrives_after_the_retry_has_no_effect(redis_server: Any, server: Any) -> None:
    late, other = storing(redis_server), storing(redis_server)
    for number in (1, 2):
        send(late, number)
    assert send(other, 3, is_new=False) == "sent"
    # The first try of number 3 is only now read.
    assert send(late, 3) == "known"
    assert server.lrange("q", 0, -1) == [b"3", b"2", b"1"]


def test_retry_of_a_stored_send_is_deduplicated(redis_server: Any, server: Any) -> None:
    sends, again = storing(redis_server), storing(redis_server)
    for number in (1, 2):
        send(sends, number)
    assert send(again, 2, is_new=False) == "known"
    assert server.llen("q") == 2


def test_messages_between_others_that_need_the_script_arrive_once(redis_server: Any, server: Any) -> None:
    sends = storing(redis_server)
    for number in range(1, 13):
        if number % 4:
            send(sends, number)
        else:
            sends.insert_messages(
                "a", number, [EncodedMessage("q", 0, b"%d" % number, once=f"o{number}")], is_new=True
            )
    assert sorted(map(int, server.lrange("q", 0, -1))) == list(range(1, 13))


def test_key_of_the_wrong_type_rejects_every_attempt(redis_server: Any, server: Any) -> None:
    sends = storing(redis_server)
    for number in (1, 2):
        send(sends, number)
    server.delete("q")
    server.set("q", "text")
    for is_new in (True, False):
        with pytest.raises(BrokerError, match="WRONGTYPE"):
            send(sends, 3, is_new=is_new)
    server.delete("q")
    assert send(sends, 3, is_new=False) == "sent"


def test_user_without_watch_permission_sends_by_script(redis_server: Any, server: Any) -> None:
    server.acl_setuser("w", enabled=True, passwords=["+w"], keys="*", commands=["+@all", "-watch"])
    try:
        sends = storing(redis_server, username="w", password="w")
        assert [send(sends, number) for number in range(1, 6)] == ["sent"] * 5
    finally:
        server.acl_deluser("w")
    assert server.llen("q") == 5


def test_lost_connection_is_reported_and_the_next_send_reconnects(redis_server, server, monkeypatch) -> None:
    # After a pause, the client would notice the closed connection before it sends.
    monkeypatch.setattr("celeriac.transports.redis.client._CHECK_AFTER_S", 3600)
    sends = storing(redis_server)
    for number in (1, 2):
        send(sends, number)
    server.client_kill_filter(_type="normal", skipme=True)
    with pytest.raises(BrokerError, match="BROKER-030"):
        send(sends, 3)
    assert send(sends, 3, is_new=False) == "sent"
    assert send(sends, 1, sender="b") == "sent"
    assert server.llen("q") == 4
