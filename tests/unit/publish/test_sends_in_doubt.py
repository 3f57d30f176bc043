"""A send whose confirmation was lost stays in doubt, whatever happens to its retries."""

import errno
import sqlite3
from pathlib import Path
from typing import Any

import pytest

from applications.inline_shop import MakeShop
from celeriac import NotSent
from celeriac.connections import wal
from celeriac.errors import BrokerUnavailable
from celeriac.publish import retrying
from celeriac.transports.sqlite import messages
from faults.failing import failing
from servers.redis_server import RedisServer


@pytest.mark.parametrize("loses_reply", [True, False])
def test_refused_retry_does_not_prove_that_nothing_was_sent(
    make_shop: MakeShop, redis_server: RedisServer, monkeypatch: pytest.MonkeyPatch, loses_reply: bool
) -> None:
    redis_server.flush()
    shop, publish, attempts = make_shop(broker=redis_server.url), retrying.publish_batch, []

    def fail(*args: Any) -> None:
        attempts.append(args)
        error = BrokerUnavailable("BROKER-030", "Redis is unavailable.", fix="wait")
        if loses_reply and len(attempts) == 1:
            publish(*args)
        else:
            error.is_refusal = True
        raise error

    monkeypatch.setattr(retrying, "publish_batch", fail)
    monkeypatch.setattr(retrying.RetryingProducer, "_should_stop_retrying", lambda *_: len(attempts) == 2)
    with pytest.raises(NotSent) as raised:
        shop.a.apply_async(task_id="order")
    assert len(attempts) == 2
    assert shop.take_queued() == (["order"] if loses_reply else [])
    assert raised.value.sent_nothing is not loses_reply


def test_task_whose_disk_sync_has_failed_is_in_doubt(
    make_shop: MakeShop, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    shop = make_shop(broker=f"sqlite:///{tmp_path}/broker.db")
    monkeypatch.setattr(retrying.RetryingProducer, "_should_stop_retrying", lambda *_: True)
    with (
        failing(wal, "_sync_file", OSError(errno.EIO, "Input/output error")),
        pytest.raises(NotSent) as raised,
    ):
        shop.a.apply_async(task_id="order")
    assert shop.take_queued() == ["order"]
    assert not raised.value.sent_nothing


def test_disk_error_before_the_commit_has_sent_nothing(
    make_shop: MakeShop, monkeypatch: pytest.MonkeyPatch
) -> None:
    shop = make_shop()
    monkeypatch.setattr(retrying.RetryingProducer, "_should_stop_retrying", lambda *_: True)
    error = sqlite3.OperationalError("disk I/O error")
    with failing(messages, "insert_message", error, loses_reply=True), pytest.raises(NotSent) as raised:
        shop.a.delay()
    assert shop.take_queued() == []
    assert raised.value.sent_nothing
