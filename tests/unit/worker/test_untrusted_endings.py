"""A message that the worker cannot trust must not end the task whose id it bears."""

from types import SimpleNamespace

import pytest

from applications.inline_shop import MakeShop
from celeriac import Policy, Unique
from celeriac.worker.refusing import RefusedMessage


@pytest.mark.parametrize("is_trusted", [False, True])
def test_only_a_trusted_message_releases_its_claim_and_fails_its_dependents(
    make_shop: MakeShop, is_trusted: bool
) -> None:
    shop = make_shop(Policy(unique=Unique()))
    original = shop.a.delay("report")
    dependent = shop.b.apply_async(["mail"], after=[original])
    consumer = SimpleNamespace(app=shop.app, connection_errors=(), hostname="web", event_dispatcher=None)
    with shop.app.connection_for_read() as connection:
        message = connection.default_channel.basic_get(shop.app.conf.task_default_queue)
        fields = {"id": original.id, "task": "a"} if is_trusted else None
        RefusedMessage(consumer, message, fields).dead_letter("malformed", ValueError("unreadable"))
    has_claim = shop.a.delay("report").id == original.id
    assert has_claim is not is_trusted
    shop.work(dependent.ready if is_trusted else lambda: True)
    assert dependent.state == ("FAILURE" if is_trusted else "PENDING")
    assert shop.take_dead_letters()[original.id] == "malformed"
