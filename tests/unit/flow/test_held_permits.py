"""The table in which pool processes show their permits to the main process."""

import os
from types import SimpleNamespace
from unittest.mock import patch

import pytest

from celeriac.coordination.permits import Permit
from celeriac.flow.permits import held_permits
from celeriac.flow.permits.held_permits import HeldPermit, SharedPermitTable

HELD = HeldPermit(Permit("limit", "ticket", "run"), "task", os.getpid(), 1.0)


def publish(table, held, index=0, is_pool_process=True):
    with (
        patch.object(held_permits, "current_process", lambda: SimpleNamespace(index=index)),
        patch.object(held_permits, "SLOT", SimpleNamespace(is_own_process=is_pool_process)),
    ):
        return table.publish(held)


@pytest.mark.parametrize(
    ("index", "is_pool_process", "is_shared"),
    [(0, True, True), (1023, True, True), (1024, True, False), (None, True, False), (0, False, False)],
)
def test_only_pool_processes_with_a_place_in_the_table_share_their_permits(index, is_pool_process, is_shared):
    table = SharedPermitTable()
    assert publish(table, [HELD], index, is_pool_process) == is_shared
    assert table.permits_of_children() == ([HELD] if is_shared else [])


@pytest.mark.parametrize(("count", "fits"), [(0, True), (1000, False)], ids=["empty", "too long"])
def test_an_empty_or_too_long_list_clears_the_earlier_one(count, fits):
    table = SharedPermitTable()
    publish(table, [HELD])
    assert publish(table, [HELD] * count) == fits
    assert table.permits_of_children() == []
