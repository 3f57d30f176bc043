"""A sender that is killed at any step of a limited send holds up its key for seconds at most."""

import multiprocessing
import os
import signal
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from unittest.mock import patch

import pytest

from applications.inline_shop import Shop
from celeriac import Policy
from celeriac.coordination.sql.permits import SqlPermitStore
from celeriac.errors import CoordinationUnavailable
from celeriac.flow.permits.releases import PermitReleaser
from celeriac.plan import SharedLimit
from celeriac.publish.admission import Publication
from faults.failing import failing
from support.messages import take_all
from support.waiting import eventually

pytestmark = pytest.mark.filterwarnings("ignore:.*use of fork:DeprecationWarning")


@pytest.fixture(params=["sqlite", "postgres"])
def shop(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Shop]:
    """An app whose queue is not empty, so that the sweeper cannot conclude that a message is lost."""
    plan = {"limits": {"api": SharedLimit(concurrency=1)}}
    if request.param == "postgres":
        # A broker in the same database would need no provisional reservations.
        plan["coordination"] = request.getfixturevalue("postgres_server").new_database()
    shop = Shop(
        tmp_path, Policy(key="key", concurrency=1), Policy(key="key", concurrency=1, limit="api"), **plan
    )
    with shop.app, closing(shop.flow.context):
        shop.b.delay("other", key="other")
        yield shop


def pass_time(shop: Shop, seconds: int) -> None:
    pass_time_without_sweep(shop, seconds)
    shop.flow.sweeper.sweep_due_limits()


def pass_time_without_sweep(shop: Shop, seconds: int) -> None:
    with shop.flow.store._write_transaction() as connection:
        connection.exec_driver_sql(f"UPDATE celeriac_permits SET lapses_at = lapses_at - {seconds}")
        connection.exec_driver_sql(f"UPDATE celeriac_limits SET look_at = look_at - {seconds}")


def queued(shop: Shop) -> list[str]:
    return [message.payload[0][0] for message in take_all(shop.app)]


def count_provisional(shop: Shop) -> int:
    with shop.flow.store._read_connection() as connection:
        return connection.exec_driver_sql("SELECT count(run) FROM celeriac_permits").scalar_one()


def test_a_killed_sender_does_not_block_its_key(shop: Shop) -> None:
    def send_until(owner: type, step: str) -> None:
        setattr(owner, step, lambda *_: os.kill(os.getpid(), signal.SIGKILL))
        shop.a.delay(f"killed at {step}", key=step)

    for owner, step in ((Publication, "publish"), (SqlPermitStore, "confirm_reservations")):
        sender = multiprocessing.get_context("fork").Process(target=send_until, args=(owner, step))
        sender.start()
        sender.join()
        assert sender.exitcode == -signal.SIGKILL
        for name in ("next", "last"):
            shop.a.delay(f"{name} of {step}", key=step)
    pass_time(shop, 7)
    assert sorted(queued(shop)) == [
        "killed at confirm_reservations",
        "next of confirm_reservations",
        "next of publish",
        "other",
    ]


@pytest.mark.parametrize("shop", ["sqlite"], indirect=True)
@pytest.mark.parametrize("step", ["reserve_permits", "confirm_reservations"])
def test_a_call_that_has_returned_keeps_its_turn_after_a_store_error(shop: Shop, step: str) -> None:
    outage = CoordinationUnavailable("COORD-003", "the store is down")
    with failing(SqlPermitStore, step, outage, loses_reply=step == "reserve_permits"):
        shop.a.delay("first")
    eventually(lambda: not count_provisional(shop))
    shop.a.delay("second")
    pass_time(shop, 120)
    assert queued(shop) == ["other", "first"]


def test_an_ordered_call_keeps_its_turn_if_the_store_fails_for_long_before_its_confirmation(
    shop: Shop,
) -> None:
    @shop.app.task(name="post", policy=Policy(concurrency=1, ordered=True), shared=False)
    def post(entry: str) -> None: ...

    outage = CoordinationUnavailable("COORD-003", "the store is down")
    with patch.object(PermitReleaser, "retry_later"), failing(SqlPermitStore, "confirm_reservations", outage):
        post.delay("first")
    pass_time_without_sweep(shop, 600)
    second = post.delay("second")
    assert shop.blocked() == [second.id]
    assert queued(shop) == ["other", "first"]


@pytest.mark.parametrize("shop", ["sqlite"], indirect=True)
def test_a_call_that_is_parked_at_its_second_limit_keeps_its_turn_in_the_first(shop: Shop) -> None:
    first = shop.b.delay("first")
    assert (shop.blocked(), count_provisional(shop)) == ([first.id], 0)
