"""Logs: what a record says, what it never says, and files that many processes write."""

import copy
import json
import logging
import os
import pickle
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from celery import Celery
from celery.app.trace import trace_task
from celery.exceptions import Ignore

from celeriac.flow.exceptions import TaskSuspended
from celeriac.observe.log_files import MultiprocessRotatingFileHandler
from celeriac.observe.logs import (
    TASK_ATTRIBUTE,
    HumanFormatter,
    JsonFormatter,
    LogTaskContext,
    install_log_record_factory,
    omit_false_ignored_lines,
    set_up_logs,
)
from celeriac.plan import LogFile, Logs, Plan

SECRET = "amqp://guest:s3cret@rabbit:5672//"


@pytest.fixture
def as_before() -> Iterator[None]:
    """Leave the process's logging as it was."""
    root, factory = logging.getLogger(), logging.getLogRecordFactory()
    handlers, level = root.handlers[:], root.level
    yield
    for handler in root.handlers:
        if handler not in handlers:
            handler.close()
    root.handlers[:] = handlers
    root.setLevel(level)
    logging.setLogRecordFactory(factory)


@pytest.fixture
def heard(as_before: None) -> Iterator[Callable[..., logging.LogRecord]]:
    """Log one record and give it as a handler sees it."""
    install_log_record_factory()
    records: list[logging.LogRecord] = []
    logger = logging.getLogger("shop.test")
    handler = logging.Handler()
    handler.emit = records.append  # type: ignore[method-assign]
    logger.addHandler(handler)
    logger.setLevel(logging.DEBUG)

    def log(message: Any, *args: Any, **options: Any) -> logging.LogRecord:
        logger.error(message, *args, **options)
        return records[-1]

    yield log
    logger.removeHandler(handler)


def test_credentials_are_hidden_in_every_part_of_a_message(
    heard: Callable[..., logging.LogRecord],
) -> None:
    for record in (
        heard(f"lost {SECRET}"),
        heard("lost %s", SECRET),
        heard("lost %(url)s", {"url": SECRET}),
        heard("lost %s", OSError(SECRET)),
        heard(OSError(SECRET)),
        heard("lost %s", {"url": SECRET}),
    ):
        assert "s3cret" not in record.getMessage()
        assert "guest:***@rabbit" in record.getMessage()


def test_credentials_in_a_traceback_are_hidden_from_any_formatter(
    heard: Callable[..., logging.LogRecord],
) -> None:
    try:
        raise ConnectionError(f"cannot reach {SECRET}")  # noqa: TRY301 - it needs a traceback
    except ConnectionError:
        record = heard("lost", exc_info=True)
    for formatter in (logging.Formatter(), HumanFormatter(), JsonFormatter()):
        text = formatter.format(record)
        assert "s3cret" not in text
        assert "guest:***@rabbit" in text


def test_credentials_in_the_fields_of_an_event_are_hidden(heard: Callable[..., logging.LogRecord]) -> None:
    record = heard("lost", extra={"event": "broker.trouble", "fields": {"error": OSError(SECRET)}})
    assert "s3cret" not in JsonFormatter().format(record)


def test_record_without_credentials_is_unchanged(heard: Callable[..., logging.LogRecord]) -> None:
    record = heard("see %s", "https://example.org/docs")
    assert record.msg == "see %s"
    assert record.args == ("https://example.org/docs",)


def test_a_wrong_format_string_is_left_to_logging(as_before: None) -> None:
    install_log_record_factory()
    record = logging.getLogRecordFactory()("shop", logging.ERROR, "", 1, "two %s %s", (SECRET,), None)
    assert record.msg == "two %s %s"


def test_every_record_inside_a_task_identifies_its_run(heard: Callable[..., logging.LogRecord]) -> None:
    app = Celery("shop", set_as_current=False)
    seen: list[logging.LogRecord] = []

    @app.task(name="shop.noted", shared=False)
    def noted() -> None:
        # An extra of the same words must not make logging refuse the record.
        seen.append(heard("inside", extra={"task_id": "mine", "queue": "mine"}))

    noted.apply(task_id="t-1", retries=2, routing_key="low")
    (record,) = seen
    assert getattr(record, TASK_ATTRIBUTE) == LogTaskContext("shop.noted", "t-1", "low", 3)
    said = json.loads(JsonFormatter().format(record))
    assert (said["task"], said["task_id"], said["queue"], said["attempt"]) == ("shop.noted", "t-1", "low", 3)
    assert said["extra"] == {"task_id": "mine", "queue": "mine"}
    assert "shop.noted[t-1] queue=low attempt=3 | inside" in HumanFormatter().format(record)
    assert getattr(heard("outside"), TASK_ATTRIBUTE) is None


@pytest.mark.parametrize(
    "value", ["line\nbreak", "\ud800", float("nan"), {1: {2, 3}}, b"\xff", object(), 2**70, ["x"] * 3]
)
def test_any_value_makes_one_line_of_json(heard: Callable[..., logging.LogRecord], value: Any) -> None:
    text = JsonFormatter().format(heard("odd", extra={"odd": value}))
    assert "\n" not in text
    assert json.loads(text)["message"] == "odd"


def test_self_referential_value_can_be_logged(heard: Callable[..., logging.LogRecord]) -> None:
    value: list[Any] = []
    value.append(value)
    assert json.loads(JsonFormatter().format(heard("odd", extra={"odd": value})))["message"] == "odd"


def plan_of(folder: Path, **files: LogFile) -> Plan:
    return Plan(folder=folder, logs=Logs(format="json", files=files))


def test_log_files_filter_by_level_and_logger(as_before: None, tmp_path: Path) -> None:
    set_up_logs(
        plan_of(
            tmp_path,
            errors=LogFile(path="logs/errors.log", level="ERROR"),
            django=LogFile(path="logs/django.log", loggers=("django",)),
            performance=LogFile(
                path="logs/performance.log", loggers=("celeriac.performance",), level="DEBUG"
            ),
        ),
        "CRITICAL",
    )
    logging.getLogger("django.request").info("a page")
    logging.getLogger("djangonauts").info("not of django")
    logging.getLogger("celeriac.performance").debug("quick")
    logging.getLogger("shop").debug("nobody's")
    logging.getLogger("shop").error("broken")

    def messages(name: str) -> list[str]:
        return [json.loads(line)["message"] for line in (tmp_path / "logs" / name).read_text().splitlines()]

    assert messages("errors.log") == ["broken"]
    assert messages("django.log") == ["a page"]
    assert messages("performance.log") == ["quick"]


def test_a_file_may_have_a_format_of_its_own(as_before: None, tmp_path: Path) -> None:
    files = {"errors": LogFile(path="errors.log", format="json"), "all": LogFile(path="all.log")}
    set_up_logs(Plan(folder=tmp_path, logs=Logs(files=files)))
    logging.getLogger("shop").error("gone")
    assert json.loads((tmp_path / "errors.log").read_text())["message"] == "gone"
    assert (tmp_path / "all.log").read_text().endswith("ERROR   gone\n")


def test_setting_up_twice_writes_no_line_twice(as_before: None, tmp_path: Path) -> None:
    for _ in range(2):
        set_up_logs(plan_of(tmp_path, all=LogFile(path="all.log")), "CRITICAL")
    logging.getLogger("shop").warning("once")
    assert len((tmp_path / "all.log").read_text().splitlines()) == 1


def test_a_handler_that_the_app_has_set_up_stays(as_before: None, tmp_path: Path) -> None:
    theirs = logging.FileHandler(tmp_path / "theirs.log")
    logging.getLogger().addHandler(theirs)
    logging.getLogger().addHandler(logging.StreamHandler(sys.stderr))
    set_up_logs(plan_of(tmp_path), "CRITICAL")
    root = logging.getLogger()
    assert theirs in root.handlers
    assert sum(type(handler) is logging.StreamHandler for handler in root.handlers) == 1
    theirs.close()


@pytest.mark.slow
def test_no_line_is_lost_or_torn_when_many_processes_write_and_rotate(tmp_path: Path) -> None:
    processes, lines = 4, 400

    def write(writer: int) -> None:
        handler = MultiprocessRotatingFileHandler(tmp_path / "all.log", max_bytes=8_000, keep=200)
        for number in range(lines):
            handler.handle(logging.makeLogRecord({"msg": f"{writer}-{number}-" + "x" * 40}))
        handler.close()

    children = []
    for writer in range(processes):
        pid = os.fork()
        if pid == 0:
            try:
                write(writer)
            finally:
                os._exit(0)
        children.append(pid)
    for pid in children:
        os.waitpid(pid, 0)
    files = list(tmp_path.glob("all.log*"))
    assert len(files) > 5
    found = sorted(line for file in files for line in file.read_text().splitlines())
    assert found == sorted(f"{w}-{n}-" + "x" * 40 for w in range(processes) for n in range(lines))


@pytest.mark.parametrize("keep", [0, 1, 3])
def test_number_of_rotated_files_follows_the_plan(tmp_path: Path, keep: int) -> None:
    handler = MultiprocessRotatingFileHandler(tmp_path / "all.log", max_bytes=1_000, keep=keep)
    for number in range(200):
        handler.handle(logging.makeLogRecord({"msg": f"{number:03d} " + "x" * 60}))
    handler.close()
    names = {path.name for path in tmp_path.iterdir()} - {"all.log"}
    assert names == {f"all.log.{number}" for number in range(1, keep + 1)}


def test_deleted_log_file_is_recreated(tmp_path: Path) -> None:
    handler = MultiprocessRotatingFileHandler(tmp_path / "all.log", max_bytes=1_000_000, keep=1)
    handler.handle(logging.makeLogRecord({"msg": "before"}))
    (tmp_path / "all.log").rename(tmp_path / "elsewhere")
    handler.handle(logging.makeLogRecord({"msg": "after"}))
    handler.close()
    assert (tmp_path / "all.log").read_text() == "after\n"


def test_json_record_is_written_when_an_extra_value_cannot_be_printed(heard):
    class Broken:
        def __repr__(self):
            raise RuntimeError("detached from its session")

    record = heard("paid", extra={"order": Broken(), "by_item": {Broken(): 1}, "amount": 5})
    content = json.loads(JsonFormatter().format(record))
    assert content["message"] == "paid"
    assert content["extra"] == {"order": "<unprintable Broken>", "by_item": "<unprintable dict>", "amount": 5}


@pytest.mark.parametrize(
    ("message", "args"),
    [
        ({"event": "page_fetched", "next_token": "abc", "url": "/reset?token=abc"}, ()),
        ("first line\nsecond %s", ("line",)),
        ("\x1b[32m%s\x1b[0m", ("green",)),
        ("lost %s", (OSError(SECRET),)),
        ("password=%s for user %d", ("typed-in", 7)),
        ('{"event": "signed_up", "has_password": true}', ()),
    ],
)
def test_a_record_keeps_its_message_its_arguments_and_its_fields(heard, message, args):
    record = heard(message, *args)
    assert record.msg is message
    assert record.args == args
    assert vars(record).keys() <= vars(logging.LogRecord("", 0, "", 0, "", (), None)).keys() | {
        "message",
        TASK_ATTRIBUTE,
    }
    assert "s3cret" not in record.getMessage()
    assert "typed-in" not in record.getMessage()


def test_a_credential_in_an_argument_is_hidden_without_changing_the_template(heard):
    record = heard("%s answered %d", SECRET, 503)
    assert (record.msg, record.args[1]) == ("%s answered %d", 503)
    assert "s3cret" not in record.args[0]


def test_a_line_of_json_stays_valid_when_a_credential_is_hidden(heard):
    record = heard(json.dumps({"url": SECRET, "has_password": True}))
    assert json.loads(record.getMessage()) == {"url": SECRET.replace("s3cret", "***"), "has_password": True}


def test_a_copy_of_a_redacted_record_is_redacted_too(heard):
    record = heard("lost %s", OSError(SECRET))
    for twin in (copy.copy(record), pickle.loads(pickle.dumps(record))):
        assert twin.getMessage() == record.getMessage()


def test_only_celeriacs_formatters_escape_and_indent(heard):
    record = heard("%s", "\x1b[2J\nERROR forged")
    assert HumanFormatter().format(record).endswith("\\x1b[2J\n  ERROR forged")
    assert logging.Formatter().format(record) == "\x1b[2J\nERROR forged"


@pytest.mark.parametrize("formatter", [HumanFormatter(), JsonFormatter()])
def test_huge_record_is_written_without_its_middle(
    heard: Callable[..., logging.LogRecord], formatter: logging.Formatter
) -> None:
    text = f"start {'1 ' * 200_000} end"
    for options in ({"message": text}, {"exc_info": ValueError(text)}, {"extra": {"body": text}}):
        record = heard(**{"message": "short", **options})
        line = formatter.format(record)
        assert len(line) < 257 * 1024
        if isinstance(formatter, JsonFormatter):
            assert all(part in str(json.loads(line)) for part in ("start 1", "(cut)", " end"))
    assert heard(text).getMessage() == text


def test_plan_can_leave_only_the_applications_records_unredacted(
    heard: Callable[..., logging.LogRecord],
) -> None:
    install_log_record_factory(redacts_application=False)
    try:
        assert heard("lost %s", SECRET).getMessage() == f"lost {SECRET}"
        record = logging.getLogRecordFactory()("kombu.connection", logging.ERROR, "", 0, SECRET, (), None)
        assert "s3cret" not in record.getMessage()
    finally:
        install_log_record_factory()


@pytest.mark.parametrize(
    ("error", "is_logged"), [(Ignore(), True), (TaskSuspended("it waits", "call", True), False)]
)
def test_only_a_task_that_ignores_its_call_is_logged_as_ignored(
    error: Ignore, is_logged: bool, caplog: pytest.LogCaptureFixture
) -> None:
    omit_false_ignored_lines()
    app = Celery(set_as_current=False)

    @app.task(shared=False)
    def leave() -> None:
        raise error

    with caplog.at_level(logging.INFO, "celery.app.trace"):
        trace_task(leave, "t-1", (), {}, {"id": "t-1"}, app=app)
    assert ("[t-1] ignored" in caplog.text) == is_logged
