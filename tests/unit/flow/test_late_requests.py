"""Requests that are repeated in the background."""

from __future__ import annotations

from collections import deque

import pytest

from celeriac.errors import CoordinationError, CoordinationUnavailable
from celeriac.flow import late_requests
from celeriac.system.forks import ProcessLocal
from celeriac.system.loops import BackgroundLoop
from servers.waiting import eventually


@pytest.mark.parametrize(
    ("error", "other_store"), [(CoordinationUnavailable, "b"), (CoordinationError, "a"), (ValueError, "a")]
)
def test_failing_request_does_not_block_the_next(monkeypatch, error, other_store):
    loop, done = BackgroundLoop("test", late_requests._send_requests, 0.01), []
    late_requests._loop.stop(timeout_s=60)
    monkeypatch.setattr(late_requests, "_requests", ProcessLocal(deque))
    monkeypatch.setattr(late_requests, "_loop", loop)

    def fail_until_overtaken():
        if not done:
            raise error("COORD-001", "refused")
        done.append("first")

    late_requests.retry_in_background("a", fail_until_overtaken)
    late_requests.retry_in_background(other_store, lambda: done.append("second"))
    eventually(lambda: done == (["second"] if error is ValueError else ["second", "first"]))
    eventually(lambda: not loop.is_running)
