"""A call that a stopping worker has interrupted has started, so it fails if it then expires."""

import logging
from contextlib import closing
from datetime import UTC, datetime

import pytest

from applications.crash_shop import broker_url
from applications.shop import Shop
from celeriac.tasks.outcomes import HELD_BACK, Interrupted
from celeriac.worker.finishing import BareMessage, finish
from support.waiting import eventually


@pytest.mark.full(on=["redis", "postgres", "rabbitmq"])
@pytest.mark.parametrize("broker", ["sqlite", "redis", "postgres", "rabbitmq"])
@pytest.mark.parametrize(
    ("outcome", "state"),
    [(Interrupted("shutdown"), "FAILURE"), (HELD_BACK, "REVOKED")],
    ids=["started", "new"],
)
def test_an_expired_call_is_cancelled_only_if_it_has_not_started(request, tmp_path, broker, outcome, state):
    with closing(Shop(tmp_path, "sqlite:///flow.db", broker_url(broker, request))) as shop:
        result = shop.task(lambda: None).apply_async(expires=3600)
        finish(BareMessage(shop.app, shop.fetch(), logging.getLogger(__name__), ()), outcome)
        message = eventually(shop.fetch)
        message.headers["expires"] = datetime.fromtimestamp(1, UTC).isoformat()
        message.delivery_info.setdefault("deliveries", 0)
        shop.deliver(message)
        assert result.state == state
