"""A time in which nobody could write to the SQLite broker does not use up the leases of live workers."""

from contextlib import closing
from unittest.mock import patch

import pytest

from celeriac.system.clock import Clock
from celeriac.transports.sqlite.lease import Lease
from celeriac.transports.sqlite.location import ParsedBrokerUrl


def open_lease(folder, clock):
    with patch.object(Lease, "_start"):
        location = ParsedBrokerUrl(folder / "broker.db", "relaxed")
        return Lease(location, name="web", lease_s=10, clock=clock, on_tick=bool)


def is_registered(lease):
    with lease._store.read_connection() as db:
        return bool(db.execute("SELECT 1 FROM consumers WHERE id = ?", (lease.number,)).fetchone())


@pytest.mark.parametrize("first_write", ["renewal", "search", "new worker"])
def test_a_lease_outlasts_an_outage_but_not_the_silence_of_its_worker(tmp_path, first_write):
    now = [100.0]
    clock = Clock(steady=lambda: now[0])

    with closing(open_lease(tmp_path, clock)) as quick, closing(open_lease(tmp_path, clock)) as silent:
        now[0] += 60
        if first_write == "new worker":
            open_lease(tmp_path, clock).close()
        elif first_write == "search":
            quick._reap_dead_consumers()
        quick._renew_and_reap_if_due()
        assert is_registered(silent)
        for _ in range(4):
            now[0] += 2
            quick._renew_and_reap_if_due()
        assert not is_registered(silent)


def test_commands_that_come_and_go_do_not_keep_a_silent_worker_alive(tmp_path):
    now = [100.0]
    clock = Clock(steady=lambda: now[0])
    with closing(open_lease(tmp_path, clock)) as silent:
        for _ in range(4):
            now[0] += 60
            open_lease(tmp_path, clock).close()
        assert not is_registered(silent)
