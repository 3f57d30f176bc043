"""Whether a Redis that pauses in some pattern counts as blocked, at whatever moment the watch begins."""

import time

import pytest

from celeriac.transports.redis.server import find_blockage


class Server:
    """It is blocked for the first `blocked_s` of each period, by a command or else by something that has no name."""

    def __init__(self, blocked_s, period_s, phase, command=None):
        self._blocked_s, self._period_s, self._command = blocked_s, period_s, command
        self._began = time.monotonic() - phase * period_s

    def run_command(self, *_):
        periods, into_s = divmod(time.monotonic() - self._began, self._period_s)
        time.sleep(max(self._blocked_s - into_s, 0.0))
        calls = int(periods) + 1
        line = f"cmdstat_{self._command}:calls={calls},usec={round(calls * self._blocked_s * 1e6)},usec_per_call=1"
        return f"# Commandstats\r\n{line if self._command else ''}".encode()

    def watch(self):
        began = time.monotonic()
        self.run_command("HELLO")
        return find_blockage(self, 1.0, time.monotonic() - began)


@pytest.mark.parametrize("phase", [0.0, 0.3, 0.6, 0.9])
@pytest.mark.parametrize(
    ("blocked_s", "period_s", "command", "named"),
    [
        (2.5, 3, "keys", "KEYS"),
        (2.5, 3, None, ""),
        (4, 5.5, None, ""),
        (0.08, 0.1, "debug|sleep", "DEBUG SLEEP"),
    ],
)
def test_server_that_is_mostly_blocked_is_found(virtual_time, blocked_s, period_s, command, named, phase):
    blockage = Server(blocked_s, period_s, phase, command).watch()
    assert (blockage.share, blockage.command) == (pytest.approx(blocked_s / period_s, abs=0.15), named)


@pytest.mark.parametrize(
    ("blocked_s", "period_s", "command"), [(4.5, 3600, "save"), (0.6, 3, "keys"), (0.0009, 0.001, "evalsha")]
)
def test_one_pause_some_pauses_and_many_quick_commands_are_no_blockage(
    virtual_time, blocked_s, period_s, command
):
    assert Server(blocked_s, period_s, 0.0, command).watch() is None
