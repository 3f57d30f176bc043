"""Background loops survive errors and report to the health probe."""

import queue
import threading

import pytest

from celeriac.observe.heartbeat import HeartbeatFile
from celeriac.system import loops
from celeriac.system.forks import ProcessLocal
from celeriac.system.loops import BackgroundLoop, describe_dead_or_stalled_loops
from celeriac_probe import heartbeats, probe


def test_loop_survives_errors_and_reports_each_kind_once():
    errors, reports = [OSError(), OSError(), KeyError()], queue.Queue()

    def step():
        if errors:
            raise errors.pop(0)
        loop.stop()

    def report(error):
        reports.put(type(error))
        raise RuntimeError("the callback fails too")

    loop = BackgroundLoop(
        "flaky",
        step,
        0,
        on_error=report,
        on_recovery=lambda: reports.put("recovered"),
        on_stop=lambda: reports.put("stopped"),
    )
    loop.start()
    assert [reports.get(timeout=30) for _ in range(4)] == [OSError, KeyError, "recovered", "stopped"]
    assert loop.describe_if_dead_or_stalled() is None


def test_wake_skips_the_delay_and_start_is_idempotent():
    threads = queue.Queue()
    loop = BackgroundLoop("idle", lambda: threads.put(threading.current_thread()), float("inf"))
    loop.start()
    first = threads.get(timeout=30)
    loop.start()
    loop.wake()
    assert threads.get(timeout=30) is first
    loop.stop(30)
    assert not first.is_alive()


def test_stuck_iteration_is_a_failure():
    barrier = threading.Barrier(2, timeout=30)

    def step():
        barrier.wait()
        barrier.wait()

    loop = BackgroundLoop("slow", step, 3600, stall_after_s=0)
    loop.start()
    barrier.wait()
    failures = describe_dead_or_stalled_loops()
    barrier.wait()
    loop.stop(30)
    assert any('"slow" has been stuck' in failure for failure in failures)


@pytest.fixture
def heartbeat(tmp_path, monkeypatch):
    # A heartbeat would also report the loops that earlier tests have left behind.
    monkeypatch.setattr(loops, "_started", ProcessLocal(set))
    file = HeartbeatFile(tmp_path / probe.WORKERS, "web-1@host")
    file.phase = heartbeats.RUNNING
    yield file
    file.remove()


@pytest.mark.filterwarnings("ignore::pytest.PytestUnhandledThreadExceptionWarning")
def test_dead_loop_fails_the_probe(tmp_path, heartbeat):
    threads = queue.Queue()

    def step():
        threads.put(threading.current_thread())
        raise SystemExit

    loop = BackgroundLoop("sweeper", step, 1)
    loop.start()
    threads.get(timeout=30).join(30)
    heartbeat.write_heartbeat()
    loop.stop()
    assert probe.check_workers(str(tmp_path), None, 600) == (
        1,
        'unhealthy: web-1@host is failing: background loop "sweeper" has stopped',
    )
    heartbeat.write_heartbeat()
    assert probe.check_workers(str(tmp_path), None, 600)[0] == 0


def test_worker_that_cannot_consume_is_alive_but_not_ready(tmp_path, heartbeat):
    heartbeat.not_ready_reason = 'cannot consume queue "mail"'
    heartbeat.write_heartbeat()
    assert probe.check_workers(str(tmp_path), None, 600)[0] == 0
    assert probe.check_workers(str(tmp_path), None, 600, ready=True) == (
        1,
        'unhealthy: web-1@host is not ready: cannot consume queue "mail"',
    )


def test_monitor_starts_only_with_another_loop(monkeypatch):
    monkeypatch.setattr(loops, "_started", ProcessLocal(set))
    monkeypatch.setattr(loops, "_monitors", ProcessLocal(list))
    monitor, other = (BackgroundLoop(name, lambda: None, 60) for name in ("monitor", "other"))
    try:
        monitor.start_with_first_other_loop()
        assert not monitor.is_running
        other.start()
        assert monitor.is_running
    finally:
        other.stop(60)
        monitor.stop(60)


def test_monitor_sleeps_while_the_other_loops_do(virtual_time):
    checks, delays_s = [], [5, float("inf")] * 2
    BackgroundLoop("monitor", lambda: checks.append(round(virtual_time.now)), 2).start_with_first_other_loop()
    other = BackgroundLoop("other", lambda: delays_s.pop(0), 1)
    other.start()
    virtual_time.advance(100)
    other.wake()
    virtual_time.advance(100)
    assert checks == [0, 2, 4, 6, 100, 102, 104, 106]


def test_loop_on_demand_has_no_thread_until_it_is_needed(virtual_time):
    runs = []
    loop = BackgroundLoop("rare", lambda: runs.append(round(virtual_time.now, 1)), 0.3)
    loop.run_on_demand(lambda: 9.5 < virtual_time.now % 20 < 10.7)
    virtual_time.advance(9.9)
    assert not loop.is_running
    virtual_time.advance(25)
    assert runs == [10, 10.3, 10.6, 30, 30.3, 30.6]


def test_loop_on_demand_can_be_woken_and_stays_stopped(virtual_time):
    runs, work = [], []
    loop = BackgroundLoop("rare", lambda: runs.append(round(virtual_time.now)), 1)
    loop.start()
    loop.run_on_demand(lambda: work)
    virtual_time.advance(10)
    loop.wake()
    virtual_time.advance(10)
    loop.stop()
    work.append("task")
    virtual_time.advance(10)
    assert runs == [0, 10]


def test_failing_check_of_one_loop_does_not_keep_any_asleep(virtual_time):
    runs = set()
    BackgroundLoop("first", lambda: runs.add("first"), 1).run_on_demand(lambda: 1 / 0)
    BackgroundLoop("second", lambda: runs.add("second"), 1).run_on_demand(lambda: True)
    virtual_time.advance(1)
    assert runs == {"first", "second"}
