"""Waiting for descriptors."""

from __future__ import annotations

import os
import resource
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
