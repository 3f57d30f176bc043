"""A cancellation reports a running task as stopped only once its worker has said so."""

import math
from types import SimpleNamespace

import pytest

from celeriac.control.cancelling import stopping


@pytest.mark.parametrize(
    ("replies", "deadline", "unconfirmed"),
    [
        ([{}], 0.0, ["job"]),
        ([{"web": ["job"]}], 0.0, ["job"]),
        ([{"web": ["other"]}], 0.0, []),
        ([{}, {"web": ["job"]}, {}, {"web": []}], math.inf, []),
    ],
    ids=["silent", "cleaning up", "stopped", "slow"],
)
def test_a_silent_worker_confirms_nothing(monkeypatch, replies, deadline, unconfirmed):
    left = list(replies)
    monkeypatch.setattr(stopping, "_POLL_S", 0.0)
    monkeypatch.setattr(stopping, "query_stopping_tasks", lambda *_: left.pop(0))
    tasks = {"job": SimpleNamespace(worker="web", state="running")}
    assert (stopping._wait_for_cleanup(None, None, tasks, deadline), left) == (unconfirmed, [])
