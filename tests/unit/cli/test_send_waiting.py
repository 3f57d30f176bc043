"""`celeriac send --wait` names the dead letter of a task that has failed."""

from types import SimpleNamespace
from unittest.mock import Mock

from celeriac.cli import send


def test_dead_letter_is_looked_for_again_after_a_lookup_that_outlasts_the_timeout(monkeypatch):
    lookups = []

    def page(*_):
        lookups.append(None)
        return [SimpleNamespace(id="letter")] if len(lookups) > 1 else []

    monkeypatch.setattr("celeriac.control.letters.DeadLetterService", lambda *_: Mock(page=page))
    monkeypatch.setattr(send, "time", SimpleNamespace(monotonic=lambda: 60.0 * len(lookups), sleep=Mock()))

    assert send.wait_for_dead_letter_id(Mock(), "task") == "letter"
