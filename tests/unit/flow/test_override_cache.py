"""Threads that share a process's view of the pauses and overrides."""

import threading
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import closing

import pytest

from celeriac import Plan, Policy
from celeriac.coordination import open_coordination
from celeriac.flow.interventions import overrides
from celeriac.flow.interventions.overrides import LimitOverride, PauseAndOverrideCache, PauseAndOverrideStore

pytestmark = pytest.mark.typical


def test_no_thread_uses_an_old_view_while_another_is_reading_the_new_one(tmp_path, monkeypatch):
    monkeypatch.setattr(overrides, "READ_EVERY_S", 60)
    plan = Plan(name="shop", folder=tmp_path, coordination="sqlite:///coordination.db")
    with closing(open_coordination(plan.coordination, tmp_path)) as store:
        change = LimitOverride(concurrency=4, instead_of=(1, None))
        PauseAndOverrideStore(plan.name, store).override_limit("shop.bill", change)
    cache, is_reading, may_answer = PauseAndOverrideCache(plan), threading.Event(), threading.Event()
    reader = cache.reader.get()
    read = reader.read

    def read_slowly(key):
        is_reading.set()
        may_answer.wait(60)
        return read(key)

    def concurrency():
        return cache.effective_concurrency_and_rate("shop.bill", Policy(concurrency=1))[0]

    monkeypatch.setattr(reader, "read", read_slowly)
    with closing(reader), ThreadPoolExecutor(2) as pool:
        first = pool.submit(concurrency)
        assert is_reading.wait(60)
        second = pool.submit(concurrency)
        wait([second], timeout=0.1)
        may_answer.set()
        assert (first.result(), second.result()) == (4, 4)
