"""Waiting for descriptors."""

import os
import resource
import subprocess
import sys
from collections.abc import Iterator

import pytest

from celeriac.system.polling import wait_until_readable
from celeriac.system.waker import EventLoopWaker

HIGH = 1500


@pytest.fixture
def room() -> Iterator[None]:
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, HIGH + 1), max(hard, HIGH + 1)))
    yield
    resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


def test_descriptors_above_1023_can_be_waited_for(room: None) -> None:
    reading, writing = os.pipe()
    os.dup2(reading, HIGH)
    try:
        assert wait_until_readable([HIGH], 0.01) == []
        os.write(writing, b"x")
        assert wait_until_readable([HIGH], None) == [HIGH]
    finally:
        for descriptor in (reading, writing, HIGH):
            os.close(descriptor)


def test_only_readable_descriptors_are_returned() -> None:
    pipes = [os.pipe() for _ in range(3)]
    try:
        os.write(pipes[1][1], b"x")
        assert wait_until_readable([reading for reading, _ in pipes], 3600) == [pipes[1][0]]
    finally:
        for pipe in pipes:
            for descriptor in pipe:
                os.close(descriptor)


def test_closed_pipe_counts_as_readable() -> None:
    reading, writing = os.pipe()
    os.close(writing)
    try:
        assert wait_until_readable([reading], 60) == [reading]
    finally:
        os.close(reading)


def test_repeated_wakes_before_an_iteration_wake_the_loop_once() -> None:
    reading, writing = os.pipe()
    os.set_blocking(reading, False)
    waker = EventLoopWaker(reading, writing)
    for _ in range(10):
        waker.wake()
    assert os.read(reading, 100) == b"!"
    waker.clear()
    waker.wake()
    assert os.read(reading, 100) == b"!", "what comes after it was cleared wakes it again"
    waker.close()


def test_news_is_reported_after_an_earlier_plain_wakeup() -> None:
    waker = EventLoopWaker()
    waker.wake(is_news=False)
    waker.wake()
    assert waker.clear()
    waker.wake(is_news=False)
    assert not waker.clear()
    waker.close()


UNDER_EVENTLET = """
import eventlet
eventlet.monkey_patch()
import os, signal, sys, time
from celeriac.system.waker import EventLoopWaker
from celeriac.transports.sqlite.notifier import _write_wakeup_to_pipe

waker = EventLoopWaker()
signal.signal(signal.SIGALRM, lambda *_: waker.wake())
signal.setitimer(signal.ITIMER_REAL, 0.05)
time.sleep(0.2)
assert waker.clear(), "a signal that interrupts the hub wakes the loop"
assert not waker.clear(), "an empty pipe does not block"

os.mkfifo(sys.argv[1])
frozen_consumer = os.open(sys.argv[1], os.O_RDWR | os.O_NONBLOCK)
for _ in range(300):
    _write_wakeup_to_pipe(sys.argv[1], b"!" * 4096)
"""


def test_waking_never_waits_in_eventlets_hub(tmp_path) -> None:
    command = [sys.executable, "-c", UNDER_EVENTLET, str(tmp_path / "pipe")]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 0, done.stderr
