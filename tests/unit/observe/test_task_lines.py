"""The last lines of running tasks, as their worker keeps them."""

import logging

import pytest
from celery.app.trace import LOG_SUCCESS

from celeriac.observe import logs, task_lines


@pytest.fixture
def kept(monkeypatch):
    monkeypatch.setattr(task_lines, "_files", ())
    monkeypatch.setattr(task_lines, "_BYTES_MAX", 2000)
    task_lines.start_buffering_log_lines()
    yield
    for file in task_lines._files:
        file.close()


def log(task_id, said):
    task_lines.buffer_log_record(task_id, logging.makeLogRecord({"msg": said, "levelname": "INFO"}))


def said(task_id):
    return [line.said for line in task_lines.recent_task_log_lines(task_id)]


def test_log_lines_of_tasks_are_kept_separate(kept):
    log("a", "one\ntwo")
    log("b", '","task_id":"a"}')
    assert said("a") == ["one\ntwo"]
    assert said("b") == ['","task_id":"a"}']


def test_interleaved_lines_of_a_task_are_all_found(kept):
    for number in range(5):
        for task_id in ("a", "ba", "ab"):
            log(task_id, f"{task_id}{number}")
    assert said("a") == [f"a{number}" for number in range(5)]


def test_only_the_newest_lines_are_kept(kept):
    for number in range(1000):
        log("a", f"{number}")
    lines = said("a")
    assert lines == [f"{number}" for number in range(1000 - len(lines), 1000)]
    assert len(lines) > 15
    assert sum(file.seek(0, 2) for file in task_lines._files) < 4200


def test_success_line_is_not_buffered(kept, monkeypatch):
    monkeypatch.setattr(
        logs, "current_task_log_context", lambda: logs.LogTaskContext("add", "one", "default", 1)
    )
    factory = logging.getLogRecordFactory()
    logs.install_log_record_factory()
    try:
        about = {"name": "add", "id": "one", "runtime": 1, "return_value": 2}
        for message, arguments in (("working", ()), (LOG_SUCCESS, (about,))):
            logging.getLogger("shop").makeRecord("shop", logging.INFO, "", 0, message, arguments, None)
    finally:
        logging.setLogRecordFactory(factory)
    assert said("one") == ["working"]


@pytest.mark.parametrize("since", [0, 3, 12, 19, 20])
def test_lines_since_a_time_are_found_at_any_distance_from_the_end(kept, monkeypatch, since):
    monkeypatch.setattr(task_lines, "_TAIL_BYTES", 20)
    for at in range(20):
        record = logging.makeLogRecord({"msg": "x", "levelname": "INFO", "created": float(at)})
        task_lines.buffer_log_record("a", record)
    assert [line.at for line in task_lines.recent_task_log_lines("a", since)] == list(range(since, 20))
