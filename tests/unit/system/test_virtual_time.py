"""The `virtual_time` fixture."""

import os
import threading
import time

import pytest

from celeriac.system.clock import SYSTEM
from celeriac.system.loops import BackgroundLoop
from celeriac.system.polling import wait_until_readable
from support.virtual_time import run_on_virtual_time


def test_advance_runs_what_is_due_and_moves_every_clock(virtual_time):
    calls = []
    clocks = (time.time, time.monotonic, SYSTEM.wall, SYSTEM.steady)
    before = [clock() for clock in clocks]
    BackgroundLoop("hourly", lambda: calls.append(round(virtual_time.now)), 3600).start()
    virtual_time.advance(7201)
    assert calls == [0, 3600, 7200]
    assert [round(clock() - start) for clock, start in zip(clocks, before, strict=True)] == [7201] * 4


def test_settle_runs_woken_threads_but_no_timer(virtual_time):
    reading, writing = os.pipe()
    calls = []
    loop = BackgroundLoop("woken", lambda: calls.append("woken"), 1, first_delay_s=1)
    loop.start()
    threading.Thread(target=lambda: (wait_until_readable([reading], None), loop.wake())).start()
    virtual_time.settle()
    assert calls == []
    os.write(writing, b"!")
    virtual_time.settle()
    assert calls == ["woken"]


@pytest.mark.parametrize(
    ("test", "report"),
    [
        (lambda: 1 / 0, "ZeroDivisionError"),
        (lambda: pytest.fail("on purpose"), "on purpose"),
        (lambda: (threading.Thread(target=lambda: 1 / 0).start(), time.sleep(1)), "ZeroDivisionError"),
        (lambda: threading.Event().wait(), "deadlock"),
    ],
)
def test_failure_in_the_simulation_fails_the_test(test, report):
    with pytest.raises(pytest.fail.Exception, match=report):
        run_on_virtual_time(test)
