"""How Flower is started, without starting it."""

from pathlib import Path

import pytest

import celeriac
from celeriac.errors import AppError
from celeriac.observe import flower as room
from celeriac.observe.flower import (
    FlowerPoolFilter,
    flower_command_line_options,
    normalize_management_api_url,
    run_flower,
)
from celeriac.plan import Flower, Plan, Pool, Queue

PLAN = Plan(
    broker="memory://",
    queues={"default": Queue(), "heavy": Queue()},
    pools={"web": Pool(queues=("default",)), "batch": Pool(queues=("heavy",))},
)


def test_secrets_are_not_passed_as_arguments():
    flower = Flower(
        address="127.0.0.1:5001", auth="ada:secret", url_prefix="/ops/flower/", broker_api="http://u:p@h"
    )
    told = flower_command_line_options(flower, Path("/kept"))
    assert told == ["--address=127.0.0.1", "--port=5001", "--url_prefix=ops/flower"]


def test_each_flower_has_its_own_history_file():
    kept = [
        flower_command_line_options(Flower(address=f"[::1]:{port}", keep_history=True), Path("/kept"))
        for port in (1, 2)
    ]
    assert [each[3] for each in kept] == ["--db=/kept/flower-1.db", "--db=/kept/flower-2.db"]


@pytest.mark.parametrize("said", ["", "/", "/api", "/api/"])
def test_management_api_url_may_omit_its_path(said):
    assert normalize_management_api_url(f"http://u:p@h:15672{said}") == "http://u:p@h:15672/api/"
    assert normalize_management_api_url(f"https://h/rabbit{said or '/'}").startswith("https://h/rabbit/")
    assert normalize_management_api_url("") == ""


def test_pool_filter_matches_its_workers_and_tasks_sent_to_its_queues():
    group = FlowerPoolFilter(PLAN, ("batch",))
    assert [group.includes_worker(name) for name in ("batch-1@host", "web-1@host", "batch2-1@host")] == [
        True,
        False,
        False,
    ]
    assert group.includes_event({"type": "task-failed", "hostname": "batch-2@host"})
    assert not group.includes_event({"type": "task-failed", "hostname": "web-1@host"})
    assert group.includes_event({"type": "task-sent", "hostname": "gen1@sender", "queue": "heavy"})
    assert not group.includes_event({"type": "task-sent", "hostname": "gen1@sender", "queue": "default"})


def test_missing_flower_error_names_the_extra(monkeypatch):
    monkeypatch.setattr(room.importlib.util, "find_spec", lambda name: None)
    with pytest.raises(AppError, match=r"\[flower\]"):
        run_flower(celeriac.create_app(PLAN), PLAN, Flower(), lambda: None)


def test_empty_flower_variable_counts_as_unset(monkeypatch):
    monkeypatch.setenv("FLOWER_PORT", "")
    monkeypatch.setenv("FLOWER_BASIC_AUTH", "")
    # This check is the first to parse Flower's variables.
    with pytest.raises(AppError, match="APP-069"):
        run_flower(celeriac.create_app(PLAN), PLAN, Flower(address="0.0.0.0:5555"), lambda: None)
