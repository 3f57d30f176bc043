"""Requests that are repeated in the background."""

from __future__ import annotations

import pytest

from celeriac.errors import CoordinationError
from celeriac.flow.late_requests import LateRequests


@pytest.mark.parametrize(
    ("error", "expected"), [(CoordinationError, ["second", "first"]), (ValueError, ["second"])]
)
def test_failing_request_does_not_block_the_next(virtual_time, error, expected):
    requests, done = LateRequests("test"), []

    def fail_until_overtaken():
        if not done:
            raise error("COORD-001", "refused")
        done.append("first")

    requests.add(fail_until_overtaken)
    requests.add(lambda: done.append("second"))
    virtual_time.advance(10)
    assert (done, len(requests)) == (expected, 0)
