"""A large message gets the time that it needs on a slow network."""

from datetime import timedelta

import pytest

from applications.inline_shop import Shop
from celeriac.plan import Sending
from celeriac.publish.errors import NotSent
from celeriac.system import deadlines
from faults.network_proxy import NetworkLink

LARGE = "x" * 4 * 2**20


@pytest.fixture(params=["redis", "postgres", "rabbitmq"])
def link(request):
    server = request.getfixturevalue(f"{request.param}_server")
    if request.param == "redis":
        server.flush()
        url = server.url
    else:
        url = server.new_database() if request.param == "postgres" else server.new_vhost()
    with NetworkLink(url) as link:
        yield link


@pytest.fixture
def shop(link, tmp_path):
    shop = Shop(tmp_path, broker=link.url, sending=Sending(deadline=timedelta(seconds=3)))
    with shop.app:
        yield shop


@pytest.mark.full(except_for=["postgres"])
def test_send_may_take_longer_than_the_deadline(shop, link, monkeypatch):
    # Leave a stalled test process as much time as it needs.
    monkeypatch.setattr(deadlines, "_SLOWEST_BYTES_PER_S", len(LARGE) / 60)
    shop.take_queued()
    link.bytes_per_s = len(LARGE) / 3.5
    result = shop.a.delay(LARGE)
    link.bytes_per_s = None
    assert shop.take_queued() == [result.id]


@pytest.mark.full
def test_large_send_is_repeated_after_its_connection_has_gone_silent(shop, link):
    first = shop.a.delay()
    link.forget()
    second = shop.a.delay(LARGE[: 2**20])
    assert shop.take_queued() == [first.id, second.id]


@pytest.mark.full
def test_send_that_is_still_too_slow_reports_its_size(shop, link):
    shop.a.delay()
    link.cut()
    with pytest.raises(NotSent, match=r"(?s)while sending 1\.0 MiB.*\[sending\]\.deadline"):
        shop.a.delay(LARGE[: 2**20])
    link.heal()
