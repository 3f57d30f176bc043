"""What is tried again and again is logged once, and then once a minute."""

import time

from celeriac import events


def test_repeated_error_is_logged_once_a_minute_with_a_count(caplog, monkeypatch):
    told = []
    events.add_listener("here", lambda *event: told.append(event))
    for _ in range(5):
        events.emit("broker", "broker.trouble", error="the disk is full")
    events.emit("broker", "broker.trouble", error="the file is locked")
    assert [record.fields["error"] for record in caplog.records] == ["the disk is full", "the file is locked"]
    assert len(told) == 6, "listeners count each"

    later = time.monotonic() + 61
    monkeypatch.setattr(time, "monotonic", lambda: later)
    events.emit("broker", "broker.trouble", error="the disk is full")
    assert caplog.messages[-1].endswith("the disk is full (4 more times in the last minute)")
    events.emit("broker", "broker.trouble", error="the disk is full")
    monkeypatch.setattr(time, "monotonic", lambda: later + 300)
    events.emit("broker", "broker.trouble", error="the disk is full")
    assert caplog.messages[-1].endswith("the disk is full (1 more time in the last 5 minutes)")
    events.add_listener("here", lambda *_: None)
