"""Buffered results are written in order and in batches, before `flush` returns."""

import os
import threading
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from celeriac.backends.buffer import PendingResultWrite, ResultBuffer
from celeriac.backends.order import NO_ATTEMPT


class Store:
    """A place that keeps what is written, and can be away."""

    def __init__(self, place: str = "one", calls: list[list[str]] | None = None) -> None:
        self.place = place
        self.calls: list[list[str]] = [] if calls is None else calls
        self.is_away = False
        #: ids of which it takes nothing, nor what comes together with them
        self.refuses: set[str] = set()
        #: ids of which it takes nothing but word that their results cannot be stored
        self.never_takes: set[str] = set()
        self.open = threading.Event()
        self.open.set()

    def write(self, outcomes: list[PendingResultWrite]) -> None:
        self.open.wait(60)
        if self.is_away:
            raise ConnectionError("away")
        ids = {each.task_id for each in outcomes}
        too_large = {each.task_id for each in outcomes if each.payload != b"refused"}
        if self.refuses & ids or self.never_takes & too_large:
            raise ValueError("not of a kind to be kept")
        self.calls.append([each.task_id for each in outcomes])

    def substitute_for_unstorable(
        self, outcome: PendingResultWrite, refusal: Exception
    ) -> PendingResultWrite:
        return outcome._replace(payload=b"refused")


def result(task_id: str, state: str = "SUCCESS") -> PendingResultWrite:
    return PendingResultWrite(task_id, state, b"", NO_ATTEMPT, None)


@pytest.fixture
def store() -> Store:
    return Store()


class Clock:
    """Monotonic seconds that pass when the test says so."""

    now = 100.0

    def __call__(self) -> float:
        return self.now


@pytest.fixture
def clock() -> Clock:
    return Clock()


@pytest.fixture
def buffer(clock: Clock) -> Iterator[ResultBuffer]:
    made = ResultBuffer(clock)
    made._flusher = threading.current_thread()  # flushed by the test alone
    yield made


def test_result_is_written_immediately_without_buffering(buffer: ResultBuffer, store: Store) -> None:
    buffer.put(store, result("a"))
    assert store.calls == [["a"]]


def test_results_are_written_in_order_with_one_call_per_store(buffer: ResultBuffer, store: Store) -> None:
    buffer.begin()
    for task_id in "abc":
        buffer.put(store, result(task_id))
    buffer.put(Store("two", store.calls), result("x"))
    assert store.calls == []
    buffer.flush()
    assert store.calls == [["a", "b", "c"], ["x"]]


def test_flush_task_writes_only_if_that_task_has_a_buffered_result(
    buffer: ResultBuffer, store: Store
) -> None:
    buffer.begin()
    buffer.put(store, result("a"))
    buffer.put(store, result("b", "RETRY"))
    buffer.flush_if_task_is_buffered("c")
    assert store.calls == []
    buffer.flush_if_task_is_buffered("b")
    assert store.calls == [["a", "b"]]


def test_try_write_task_leaves_other_results_and_syncs_for_the_flush(
    buffer: ResultBuffer, store: Store
) -> None:
    synced = []
    buffer.begin()
    buffer.put(store, result("a"))
    buffer.put(store, result("part"))
    buffer.register_disk_sync_before_flush(lambda: synced.append(True), "broker.db")
    buffer.try_flush_results_of_task("part")
    assert (store.calls, synced) == ([["part"]], [])
    buffer.flush()
    assert (store.calls, synced) == ([["part"], ["a"]], [True])


def test_try_write_task_keeps_the_result_if_the_store_fails(buffer: ResultBuffer, store: Store) -> None:
    buffer.begin()
    buffer.put(store, result("part"))
    store.is_away = True
    buffer.try_flush_results_of_task("part")
    store.is_away = False
    buffer.flush()
    assert store.calls == [["part"]]


def test_put_flushes_a_buffer_older_than_20_ms(buffer: ResultBuffer, store: Store, clock: Clock) -> None:
    buffer.begin()
    buffer.put(store, result("a"))
    clock.now += 0.019
    buffer.put(store, result("b"))
    assert store.calls == []
    clock.now += 0.002
    buffer.put(store, result("c"))
    assert store.calls == [["a", "b", "c"]]


def test_put_does_not_retry_an_unavailable_store(
    buffer: ResultBuffer, store: Store, clock: Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    buffer.begin()
    store.is_away = True
    tried: list[str] = []
    write = store.write

    def count(outcomes: list[PendingResultWrite]) -> None:
        tried.append("".join(each.task_id for each in outcomes))
        write(outcomes)

    monkeypatch.setattr(store, "write", count)
    for task_id in "abcd":
        buffer.put(store, result(task_id))
        clock.now += 0.040
    assert tried == ["ab"]


def test_results_stay_in_order_during_an_outage(buffer: ResultBuffer, store: Store) -> None:
    buffer.begin()
    store.is_away = True
    buffer.put(store, result("a"))
    with pytest.raises(ConnectionError):
        buffer.flush()
    buffer.put(store, result("b"))
    store.is_away = False
    buffer.flush()
    assert store.calls == [["a", "b"]]


def test_flush_waits_for_a_concurrent_flush_of_earlier_results(
    buffer: ResultBuffer, store: Store, eventually: Callable[..., Any]
) -> None:
    buffer.begin()
    store.open.clear()
    buffer.put(store, result("a"))
    first, second = threading.Thread(target=buffer.flush), threading.Thread(target=buffer.flush)
    first.start()
    eventually(lambda: not buffer._buffered)
    second.start()
    second.join(0.1)
    assert second.is_alive(), "the ack of a must not go before its result"
    store.open.set()
    first.join(60)
    second.join(60)
    assert store.calls == [["a"]]


def test_background_thread_flushes_the_buffer(store: Store, eventually: Callable[..., Any]) -> None:
    buffer = ResultBuffer()
    buffer.begin()
    buffer.put(store, result("a"))
    eventually(lambda: store.calls == [["a"]], within=60)


def test_put_flushes_a_full_buffer(buffer: ResultBuffer, store: Store) -> None:
    buffer.begin()
    for number in range(1000):
        buffer.put(store, result(str(number)))
    assert [len(call) for call in store.calls] == [1000]


def test_end_flushes_and_stops_buffering(buffer: ResultBuffer, store: Store) -> None:
    buffer.begin()
    buffer.put(store, result("a"))
    buffer.end()
    buffer.put(store, result("b"))
    assert store.calls == [["a"], ["b"]]


def test_forked_child_leaves_buffered_results_to_its_parent(buffer: ResultBuffer, store: Store) -> None:
    buffer.begin()
    buffer.put(store, result("a"))
    child = os.fork()
    if child == 0:
        buffer.reset_after_fork()
        buffer.put(store, result("b"))
        os._exit(0 if store.calls == [["b"]] else 1)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0
    buffer.flush()
    assert store.calls == [["a"]]


def test_progress_state_is_written_immediately(store: Store, buffer: ResultBuffer) -> None:
    buffer.begin()
    buffer.put(store, result("done"))
    assert store.calls == []
    buffer.put(store, result("running", "STARTED"))
    assert store.calls == [["done", "running"]], "in one call, and in order"


def test_outage_does_not_fail_a_progress_update(store: Store, buffer: ResultBuffer) -> None:
    buffer.begin()
    store.is_away = True
    buffer.put(store, result("running", "PROGRESS"))
    store.is_away = False
    buffer.flush()
    assert store.calls == [["running"]]


@pytest.mark.parametrize("others", ["", "ac"])
def test_unstorable_result_is_replaced_and_logged(
    buffer: ResultBuffer, store: Store, caplog: pytest.LogCaptureFixture, others: str
) -> None:
    buffer.begin()
    store.never_takes = {"b"}
    for task_id in sorted(f"b{others}"):
        buffer.put(store, result(task_id))
    buffer.flush()
    assert store.calls == [[task_id] for task_id in sorted(f"b{others}")]
    (said,) = [record for record in caplog.records if record.event == "results.refused"]
    assert "of task b (SUCCESS)" in said.getMessage()
    assert "not of a kind to be kept" in said.getMessage()


def test_results_stay_buffered_while_the_store_rejects_all(buffer: ResultBuffer, store: Store) -> None:
    buffer.begin()
    store.refuses = {"a", "b"}
    for task_id in "ab":
        buffer.put(store, result(task_id))
    with pytest.raises(ValueError, match="not of a kind"):
        buffer.flush()
    store.refuses = set()
    buffer.flush()
    assert store.calls == [["a", "b"]]
