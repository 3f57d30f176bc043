"""The estimate of a store's time."""

import pytest

from celeriac.coordination.clock import StoreClock
from celeriac.errors import CoordinationUnavailable
from celeriac.system.clock import Clock


class Server:
    """A server whose clock is ahead of the host's, and whose replies take `reply_s` to arrive."""

    def __init__(self, ahead_s: float) -> None:
        self.ahead_s, self.elapsed_s, self.reply_s, self.reads, self.is_up = ahead_s, 100.0, 0.001, 0, True
        self.clock = StoreClock(self.read, Clock(lambda: 5000 + self.elapsed_s, lambda: self.elapsed_s))

    def read(self) -> float:
        self.reads += 1
        if not self.is_up:
            raise CoordinationUnavailable("COORD-003", "it is down")
        now = 5000 + self.elapsed_s + self.ahead_s
        self.elapsed_s += self.reply_s
        return now


def test_one_measurement_serves_for_ten_seconds() -> None:
    server = Server(600)
    for _ in range(15):
        assert server.clock.offset_s() == pytest.approx(599.999)
        server.elapsed_s += 1
    assert server.reads == 2


def test_a_slow_reply_does_not_spoil_an_earlier_measurement() -> None:
    server = Server(1)
    offset_s = server.clock.offset_s()
    server.elapsed_s, server.reply_s = 200, 2.0
    assert server.clock.offset_s() == offset_s


def test_a_slow_reply_does_not_turn_a_small_difference_into_a_large_one() -> None:
    server = Server(-0.001)
    server.reply_s = 2.0
    assert server.clock.offset_s() == pytest.approx(-0.001)


def test_the_last_offset_stays_in_use_during_an_outage() -> None:
    server = Server(-600)
    offset_s = server.clock.offset_s()
    server.elapsed_s, server.is_up = 200, False
    assert [server.clock.offset_s() for _ in range(3)] == [offset_s] * 3
    assert server.reads == 2
    server.elapsed_s, server.is_up, server.ahead_s = 202, True, 0.0005
    assert server.clock.offset_s() == 0
