"""Reading a metrics source with a deadline, so that a hanging broker does not block scrapes."""

import threading
import time
from concurrent.futures import ThreadPoolExecutor

from celeriac.observe.metrics.sources import TimeLimitedSource
from support.waiting import eventually


def test_concurrent_callers_share_one_read() -> None:
    go, asked = threading.Event(), []

    def source() -> str:
        asked.append(1)
        assert go.wait(60)
        return "answer"

    ask = TimeLimitedSource("broker", source, within_s=60)
    with ThreadPoolExecutor(4) as threads:
        waiting = [threads.submit(ask) for _ in range(4)]
        while not asked:
            time.sleep(0.001)
        go.set()
        assert [each.result(60) for each in waiting] == ["answer"] * 4


def test_hanging_source_is_not_waited_for_twice(time_budget) -> None:
    go = threading.Event()
    calls = []
    ask = TimeLimitedSource("broker", lambda: calls.append(1) or go.wait(100), within_s=1)
    assert ask() is None
    began = time.monotonic()
    assert ask() is None
    time_budget(time.monotonic() - began, 0.9)
    eventually(lambda: calls == [1])
    go.set()
    eventually(ask)


def test_failed_source_returns_none_and_is_retried() -> None:
    answers = iter([OSError("gone"), "back"])

    def source() -> str:
        answer = next(answers)
        if isinstance(answer, OSError):
            raise answer
        return answer

    ask = TimeLimitedSource("broker", source, within_s=60)
    assert ask() is None
    assert ask() == "back"
