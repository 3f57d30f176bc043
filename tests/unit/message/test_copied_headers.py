"""A task that passes its own headers on to the tasks that it sends."""

from typing import Any

from celery import signals

from applications.inline_shop import MakeShop
from celeriac.message import TaskMessage, wire
from celeriac.message.received import update_received


def test_children_do_not_share_the_deduplication_key_of_their_parent(make_shop: MakeShop) -> None:
    shop, sent_keys = make_shop(), []

    def parent(self: Any) -> None:
        # RabbitMQ and SQS deliver the key of a deferred task. The other brokers remove it.
        self.request.headers = {wire.ONCE: f"{wire.HELD_ONCE}parent"}
        update_received(self.request, TaskMessage(headers=self.request.headers))
        for name in ("first", "second"):
            shop.a.apply_async([name], headers=dict(self.request.headers))

    def record_key(headers: dict[str, Any], **_: Any) -> None:
        sent_keys.append(headers.get(wire.ONCE))

    shop.task(parent, bind=True).delay()
    signals.before_task_publish.connect(record_key)
    try:
        assert shop.work() == ["first", "second"]
    finally:
        signals.before_task_publish.disconnect(record_key)
    assert len(sent_keys) == 2
    assert f"{wire.HELD_ONCE}parent" not in sent_keys
