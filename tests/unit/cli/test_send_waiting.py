"""`celeriac send --wait` says why a task does not start, and names the dead letter of one that has failed."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

import celeriac
from celeriac.cli import send
from celeriac.control.actions.submitting import TaskCall
from celeriac.errors import CommandError


@pytest.fixture
def shop(tmp_path):
    plan = celeriac.Plan(folder=tmp_path, queues={"default": celeriac.Queue()})
    with celeriac.create_app(plan) as app:
        yield SimpleNamespace(plan=plan, app=lambda: app)


def test_waiting_without_a_worker_says_so_before_it_ends(shop, monkeypatch, capsys):
    monkeypatch.setattr(send, "_SILENT_WAIT_S", 0.01)
    sent = shop.app().send_task("shop.add")

    assert send.wait_for_and_print_result(shop, sent, 0.05, as_json=False) == 1

    for told in capsys.readouterr().err.split("did not end in time"):
        assert "No worker consumes from that queue" in told
        assert "celeriac up" in told


def test_undeclared_queue_is_a_coded_error(shop):
    with pytest.raises(CommandError, match="UP-028"):
        send.send_task(shop.plan, shop.app(), TaskCall("shop.add", [], {}, "thumbs"), unchecked=True)


def test_dead_letter_is_looked_for_again_after_a_lookup_that_outlasts_the_timeout(monkeypatch):
    lookups = []

    def page(*_):
        lookups.append(None)
        return [SimpleNamespace(id="letter")] if len(lookups) > 1 else []

    monkeypatch.setattr(send, "DeadLetterService", lambda *_: Mock(page=page))
    monkeypatch.setattr(send, "time", SimpleNamespace(monotonic=lambda: 60.0 * len(lookups), sleep=Mock()))

    assert send.wait_for_dead_letter_id(Mock(), "task") == "letter"
