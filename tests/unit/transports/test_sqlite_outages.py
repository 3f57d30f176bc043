"""A time in which nobody could write to the SQLite broker does not use up the leases of live workers."""

from contextlib import closing
from unittest.mock import patch

import pytest

from celeriac.system.clock import Clock
from celeriac.transports.sqlite.lease import Lease
from celeriac.transports.sqlite.location import ParsedBrokerUrl


@pytest.mark.parametrize("first_write", ["renewal", "search", "new worker"])
def test_a_lease_outlasts_an_outage_but_not_the_silence_of_its_worker(tmp_path, first_write):
    now = [100.0]
    clock = Clock(steady=lambda: now[0])

    def open_lease():
        with patch.object(Lease, "_start"):
            location = ParsedBrokerUrl(tmp_path / "broker.db", "relaxed")
            return Lease(location, name="web", lease_s=10, clock=clock, on_tick=bool)

    def is_registered(lease):
        with lease._store.read_connection() as db:
            return bool(db.execute("SELECT 1 FROM consumers WHERE id = ?", (lease.number,)).fetchone())

    with closing(open_lease()) as quick, closing(open_lease()) as silent:
        now[0] += 60
        if first_write == "new worker":
            open_lease().close()
        elif first_write == "search":
            quick._reap_dead_consumers()
        quick._renew_and_reap_if_due()
        assert is_registered(silent)
        for _ in range(4):
            now[0] += 2
            quick._renew_and_reap_if_due()
        assert not is_registered(silent)
