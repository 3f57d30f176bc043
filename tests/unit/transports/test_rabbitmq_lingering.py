"""A worker lets a stream of short tasks collect in its socket, and waits for nothing else."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from celeriac.transports.rabbitmq import transport as rabbitmq

ARRIVAL_INTERVAL_S = 0.001


class Stream:
    """A clock, and a connection on which messages arrive at regular intervals."""

    def __init__(self, interval_s):
        self.interval_s = interval_s
        self.now = self.arrives_at = 100.0
        self.sleeps = []

    def monotonic(self):
        return self.now

    def sleep(self, seconds):
        self.sleeps.append(seconds)
        self.now += seconds

    def dispatch_next_delivery(self):
        return False

    def blocking_read(self, timeout):
        if self.now < self.arrives_at:
            raise TimeoutError
        self.arrives_at += self.interval_s
        return True


@pytest.fixture
def receive(monkeypatch):
    def receive(interval_s, *, read_ahead_count=100, prefers_batches=True):
        """Return the sizes of 50 batches, and the waits before them."""
        stream = Stream(interval_s)
        monkeypatch.setattr(rabbitmq, "time", stream)
        transport = rabbitmq.Transport(Mock(transport_options={}))
        transport.link = stream
        demand = SimpleNamespace(prefers_batches=prefers_batches)
        transport.channels = [Mock(demand=demand, read_ahead_count=read_ahead_count, needs_maintenance=False)]
        sizes = []
        for _ in range(50):
            stream.now = max(stream.now, stream.arrives_at)
            sizes.append(transport._deliver_messages_and_restart_consumers())
        return sizes, stream.sleeps

    return receive


def test_stream_is_delivered_in_batches(receive):
    sizes, sleeps = receive(ARRIVAL_INTERVAL_S)
    assert min(sizes[1:]) >= 3
    assert max(sleeps) <= 0.004


def test_rare_messages_do_not_wait(receive):
    assert receive(0.005) == ([1] * 50, [])


@pytest.mark.parametrize("state", [{"read_ahead_count": 0}, {"prefers_batches": False}], ids=str)
def test_stream_does_not_wait_if_the_pool_gains_nothing_from_batches(receive, state):
    assert receive(ARRIVAL_INTERVAL_S, **state) == ([1] * 50, [])
