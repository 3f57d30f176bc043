"""Selecting one of several brokers."""

import logging
import os
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from celeriac.app.setup import broker_selection, shared_selection
from celeriac.errors import AppError, PlanError
from celeriac.plan import Plan, check, read_plan
from celeriac.transports.registry import probe_broker
from celeriac.transports.settings import BrokerSettings
from servers.redis_server import free_port

FILE = "sqlite:///.celeriac/broker.db"


@pytest.fixture(autouse=True)
def a_fresh_process(monkeypatch):
    """Forget what this process chose and holds, before and after."""

    def forget():
        broker_selection._selections.clear()
        for descriptor in shared_selection._lock_descriptors.values():
            os.close(descriptor)
        shared_selection._lock_descriptors.clear()

    monkeypatch.delenv(broker_selection.VARIABLE, raising=False)
    forget()
    yield
    forget()


@pytest.fixture
def nobody() -> str:
    """The URL of a Redis that is not there, with a password in it."""
    return f"redis://ada:secret@127.0.0.1:{free_port()}/0"


def plan_of(folder: Path, *urls: str, **more: object) -> Plan:
    return Plan(brokers=urls, folder=folder, **more)


def another_process(folder: Path, *urls: str, hold: bool = False) -> subprocess.Popen[str]:
    """Let another process choose, say what it chose, and live until its input is closed."""
    program = (
        "import sys\nfrom pathlib import Path\n"
        "from celeriac.app.setup.broker_selection import select_broker\nfrom celeriac.plan import Plan\n"
        f"plan = select_broker(Plan(brokers={urls!r}, folder=Path({str(folder)!r})), hold={hold})\n"
        "print(plan.broker, flush=True)\nsys.stdin.read()\n"
    )
    return subprocess.Popen(
        [sys.executable, "-c", program],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )


def test_first_reachable_broker_is_used(tmp_path, redis_server):
    chosen = broker_selection.select_broker(plan_of(tmp_path, redis_server.url, FILE))
    assert (chosen.broker, chosen.because) == (redis_server.url, "1 of 2, it answers")


def test_falls_back_to_the_next_broker_with_a_warning(tmp_path, nobody, caplog):
    with caplog.at_level(logging.INFO, "celeriac"):
        chosen = broker_selection.select_broker(plan_of(tmp_path, nobody, FILE))
    assert chosen.broker == FILE
    (record,) = [it for it in caplog.records if it.event == "broker.fell_back"]
    assert record.levelno == logging.WARNING
    assert "Connection refused" in record.getMessage()
    assert "secret" not in record.getMessage()


def test_silent_server_times_out(tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as mute:
        trouble = probe_broker(
            BrokerSettings(f"redis://127.0.0.1:{mute.getsockname()[1]}/0", tmp_path, {}), 0.3
        )
    assert trouble is not None


def test_results_and_state_that_follow_the_broker_go_with_the_choice(tmp_path, nobody):
    chosen = broker_selection.select_broker(plan_of(tmp_path, nobody, "sqlite:///data/broker.db"))
    assert (chosen.results, chosen.state) == ("sqlite:///data/results.db", "sqlite:///data/records.db")
    assert chosen.coordination == chosen.state


def test_explicit_result_backend_does_not_follow_the_broker(tmp_path, nobody):
    chosen = broker_selection.select_broker(plan_of(tmp_path, nobody, FILE, results=nobody))
    assert chosen.results == nobody


def test_error_lists_every_unreachable_broker(tmp_path, nobody):
    with pytest.raises(AppError, match="APP-030") as refused:
        broker_selection.select_broker(plan_of(tmp_path, nobody, f"redis://127.0.0.1:{free_port()}/1"))
    assert str(refused.value).count("cannot be reached") == 2
    assert "secret" not in str(refused.value)


def test_app_without_a_reachable_broker_fails_on_the_first(tmp_path, nobody, caplog):
    plan = plan_of(tmp_path, nobody, f"redis://127.0.0.1:{free_port()}/1")
    assert broker_selection.select_reachable_broker_or_first_listed(plan).broker == nobody
    assert [it.event for it in caplog.records] == ["broker.none"]


def test_broker_from_the_environment_is_used_without_probing(tmp_path, nobody):
    environ = {broker_selection.VARIABLE: nobody.replace("secret", "***")}
    assert broker_selection.select_broker(plan_of(tmp_path, FILE, nobody), environ=environ).broker == nobody


def test_broker_from_the_environment_is_shared_with_other_processes(tmp_path, redis_server):
    plan = plan_of(tmp_path, redis_server.url, FILE)
    assert (
        broker_selection.select_broker(plan, hold=True, environ={broker_selection.VARIABLE: FILE}).broker
        == FILE
    )
    other = another_process(tmp_path, redis_server.url, FILE)
    assert other.stdout.readline().strip() == FILE
    other.communicate("")


@pytest.mark.slow
def test_environment_cannot_override_the_broker_in_use(tmp_path, redis_server):
    holder = another_process(tmp_path, redis_server.url, FILE, hold=True)
    holder.stdout.readline()
    with pytest.raises(AppError, match="APP-034"):
        broker_selection.select_broker(
            plan_of(tmp_path, redis_server.url, FILE), hold=True, environ={broker_selection.VARIABLE: FILE}
        )
    holder.communicate("")


def test_a_broker_that_the_plan_does_not_name_is_refused(tmp_path):
    with pytest.raises(AppError, match="APP-031"):
        broker_selection.select_broker(
            plan_of(tmp_path, FILE, "memory://"), environ={broker_selection.VARIABLE: "redis://other"}
        )


def test_process_keeps_the_broker_that_it_selected(tmp_path):
    in_the_way = tmp_path / "data"
    in_the_way.write_text("no folder")
    plan = plan_of(tmp_path, "sqlite:///data/broker.db", FILE)
    assert broker_selection.select_broker(plan).broker == FILE
    in_the_way.unlink()
    assert broker_selection.select_broker(plan).broker == FILE
    broker_selection._selections.clear()
    assert broker_selection.select_broker(plan).broker == "sqlite:///data/broker.db", (
        "another process would choose the first"
    )


@pytest.mark.slow
def test_others_follow_the_choice_while_its_holder_lives(tmp_path, redis_server, nobody):
    folder = tmp_path / ".celeriac"
    holder = another_process(tmp_path, nobody, redis_server.url, hold=True)
    assert holder.stdout.readline().strip() == redis_server.url
    # The first of ours answers, yet the holder's is in force.
    assert (
        broker_selection.select_broker(plan_of(tmp_path, FILE, redis_server.url)).broker == redis_server.url
    )
    broker_selection._selections.clear()
    holder.communicate("")
    assert shared_selection.read_active_broker_selection(folder) is None
    assert broker_selection.select_broker(plan_of(tmp_path, FILE, redis_server.url)).broker == FILE


@pytest.mark.full
@pytest.mark.slow
def test_processes_that_start_together_hold_one_choice(tmp_path, redis_server, nobody):
    together = [another_process(tmp_path, nobody, redis_server.url, FILE, hold=True) for _ in range(3)]
    assert {it.stdout.readline().strip() for it in together} == {redis_server.url}
    said = [it.communicate("")[1] for it in together]
    assert sum("FALLING BACK" in words for words in said) == 1


def test_broker_change_since_the_last_run_is_logged(tmp_path, redis_server, caplog):
    folder = tmp_path / ".celeriac"
    shared_selection.lock_broker_selection(
        folder, lambda: shared_selection.new_broker_selection(FILE, "it was so")
    )
    os.close(shared_selection._lock_descriptors.pop(folder))
    broker_selection.select_broker(plan_of(tmp_path, redis_server.url, FILE), hold=True)
    (record,) = [it for it in caplog.records if it.event == "broker.changed"]
    assert record.fields == {"broker": redis_server.url, "before": FILE}


def test_publisher_warns_when_workers_use_another_broker(tmp_path, redis_server, monkeypatch, caplog):
    from celery import signals

    monkeypatch.setattr(broker_selection, "_CHECK_INTERVAL_S", 0.0)
    broker_selection.select_broker(plan_of(tmp_path, redis_server.url, FILE))
    holder = another_process(tmp_path, FILE, redis_server.url, hold=True)
    holder.stdout.readline()
    for _ in range(2):
        signals.before_task_publish.send(sender="shop.add")
    holder.communicate("")
    assert [it.fields["theirs"] for it in caplog.records if it.event == "broker.differs"] == [FILE]


def test_selection_file_contains_no_password(tmp_path, nobody, redis_server):
    url = redis_server.url.replace("//", "//:secret@")
    shared_selection.lock_broker_selection(
        tmp_path, lambda: shared_selection.new_broker_selection(url, "because")
    )
    assert b"secret" not in (tmp_path / shared_selection.FILE).read_bytes()


def test_empty_variable_removes_a_broker_from_the_list(tmp_path):
    path = tmp_path / "celeriac.toml"
    path.write_text('[celeriac]\nbroker = ["${REDIS_URL:-}", "sqlite:///.celeriac/broker.db"]\n')
    assert read_plan(path, environ={"REDIS_URL": "redis://h"}).brokers == ("redis://h", FILE)
    alone = read_plan(path, environ={})
    assert (alone.broker, alone.brokers) == (FILE, ())
    overruled = read_plan(path, environ={"CELERY_BROKER_URL": "redis://other"})
    assert (overruled.broker, overruled.brokers) == ("redis://other", ())


@pytest.mark.parametrize(
    ("written", "code"),
    [
        ("[]", "PLAN-048"),
        ('["${GONE:-}"]', "PLAN-048"),
        ('["sqlite:///a/b.db", 5]', "PLAN-011"),
        ('["sqlite:///a/b.db", "carrier-pigeon://loft"]', "PLAN-040"),
        ('["sqlite:///a/b.db", "sqlite:///a/b.db"]', "PLAN-049"),
    ],
)
def test_a_list_that_cannot_be_used_is_refused(tmp_path, written, code):
    path = tmp_path / "celeriac.toml"
    path.write_text(f"[celeriac]\nbroker = {written}\n")
    with pytest.raises(PlanError) as refused:
        read_plan(path, environ={})
    assert [problem.code for problem in refused.value.problems] == [code]


def test_bounded_queue_needs_every_listed_broker_to_support_max_length():
    from celeriac.plan import Queue

    plan = Plan(brokers=(FILE, "memory://"), coordination="redis://h", queues={"low": Queue(max_length=5)})
    assert [problem.code for problem in check(plan)] == ["PLAN-043"]
