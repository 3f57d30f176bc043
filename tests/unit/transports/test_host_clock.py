"""Converting `eta` and `expires` between the clocks of two hosts."""

import math
from datetime import UTC, datetime
from types import SimpleNamespace

import pytest

from celeriac.message import TaskMessage
from celeriac.transports import host_clock
from celeriac.transports.host_clock import ClockOffset, ServerTime

START = 1_800_000_000.4


class Hosts:
    """The true time, and the host whose clock the module sees."""

    def __init__(self) -> None:
        self.elapsed_s = self.skew_s = self.broker_skew_s = 0.0
        self.readings = 0
        self.is_broker_down = False

    def time(self) -> float:
        return START + self.elapsed_s + self.skew_s

    def monotonic(self) -> float:
        return self.elapsed_s

    def read(self) -> ServerTime:
        self.readings += 1
        if self.is_broker_down:
            raise OSError("down")
        return ServerTime(self.time(), math.floor(START + self.elapsed_s + self.broker_skew_s), 1.0)

    def offset(self) -> ClockOffset | None:
        return host_clock.clock_offset(SimpleNamespace(hostname="broker", port=1), self.read)

    def send(self, **seconds: float) -> dict[str, object]:
        times = {name: datetime.fromtimestamp(self.time() + after, UTC) for name, after in seconds.items()}
        message = TaskMessage(headers={name: value.isoformat() for name, value in times.items()})
        host_clock.stamp_sender_clock(message, self.offset())
        return message.headers

    def expires_in_s(self, headers: dict[str, object]) -> float:
        corrected = host_clock.with_corrected_expiry(headers, self.offset)
        return TaskMessage(headers=corrected).expires_at - self.time()


@pytest.fixture
def hosts(monkeypatch: pytest.MonkeyPatch) -> Hosts:
    monkeypatch.setattr(host_clock, "time", hosts := Hosts())
    monkeypatch.setattr(host_clock, "_measurements", {})
    return hosts


@pytest.mark.parametrize("queued_s", [0, 20, 100])
@pytest.mark.parametrize(("sender_s", "worker_s"), [(0, 600), (0, -600), (30.3, 0), (-30.3, 0), (600.7, -30)])
def test_delay_is_never_short_and_at_most_two_seconds_long(hosts, sender_s, worker_s, queued_s):
    hosts.skew_s = sender_s
    headers = hosts.send(eta=60)
    hosts.skew_s, hosts.elapsed_s = worker_s, queued_s
    left_s = max(60 - queued_s, 0)
    assert left_s - 0.01 <= host_clock.corrected_delay_s(headers, hosts.offset) <= min(left_s + 2, 60.01)


def test_eta_that_a_third_host_has_converted_to_its_clock_is_still_due_on_time(hosts):
    message = TaskMessage(headers=hosts.send(eta=60))
    host_clock.shift_eta(message, 600)
    hosts.elapsed_s = 20
    assert host_clock.corrected_delay_s(message.headers, hosts.offset) == pytest.approx(40, abs=0.01)


def test_wrong_broker_clock_changes_nothing(hosts):
    hosts.broker_skew_s = 600.3
    headers = hosts.send(eta=60, expires=90)
    hosts.elapsed_s = 400.5
    assert host_clock.corrected_delay_s(headers, hosts.offset) is None
    assert host_clock.with_corrected_expiry(headers, hosts.offset) is headers


@pytest.mark.parametrize(("sender_s", "worker_s"), [(0, 600), (-600, 0), (-30, 30)])
def test_task_expires_on_its_senders_clock(hosts, sender_s, worker_s):
    hosts.skew_s = sender_s
    headers = hosts.send(expires=10)
    hosts.skew_s, hosts.elapsed_s = worker_s, 4
    assert 5.99 <= hosts.expires_in_s(headers) <= 8


@pytest.mark.parametrize("jump_s", [600, -600])
def test_jump_of_the_broker_clock_expires_nothing(hosts, jump_s):
    headers = hosts.send(expires=500)
    hosts.broker_skew_s, hosts.elapsed_s = jump_s, 400
    assert hosts.expires_in_s(headers) >= 99.99


def test_stamp_does_not_apply_to_the_retry_of_an_older_worker(hosts):
    hosts.skew_s = 600
    first = hosts.send(eta=60)
    hosts.skew_s = 0
    retry = first | {"eta": hosts.send(eta=5)["eta"]}
    assert host_clock.corrected_delay_s(retry, hosts.offset) is None


@pytest.mark.parametrize("stamp", ["", "1 2", "a b c d e", "nan nan nan nan nan", "1e300 1e300 0 0 0", 5])
def test_invalid_stamp_is_ignored(hosts, stamp):
    headers = hosts.send(eta=60, expires=90) | {"celeriac-clock": stamp}
    assert host_clock.corrected_delay_s(headers, hosts.offset) is None
    assert host_clock.with_corrected_expiry(headers, hosts.offset) is headers


def test_measurement_is_reused_and_outlasts_an_outage(hosts):
    offset = hosts.offset()
    hosts.elapsed_s = 200
    assert (hosts.offset(), hosts.readings) == (offset, 1)
    hosts.elapsed_s, hosts.is_broker_down = 400, True
    assert (hosts.offset(), hosts.offset(), hosts.readings) == (offset, offset, 2)
