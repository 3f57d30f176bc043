"""The production checklist: fifteen items, answered from the plan and the settings of its app."""

import json
import os
from pathlib import Path

import pytest
from click.testing import CliRunner

from celeriac.cli.main import cli
from celeriac.doctor.checklist import evaluate_checklist
from celeriac.plan import read_plan

READY = """\
[celeriac]
imports = ["shop_tasks"]
[queues.urgent]
max_wait = "2s"
[queues.later]
max_wait = "10m"
[pools.web]
queues = ["urgent"]
profile = "io"
prefetch = 1
replicas = 3
[pools.batch]
queues = ["later"]
profile = "cpu"
replicas = { min = 3, max = 4 }
[tasks."shop.*"]
retry = { backoff = "1s" }
[metrics]
[flower]
auth = "${FLOWER_AUTH}"
[celery]
result_compression = "gzip"
result_expires = 604800
"""
JSON = {"task_serializer": "json", "result_expires": 3600, "result_compression": "gzip"}


def written(folder: Path, text: str) -> Path:
    (folder / "celeriac.toml").write_text(text)
    (folder / "shop_tasks.py").write_text("")
    return folder / "celeriac.toml"


def test_production_ready_plan_passes_all_fifteen_items(tmp_path):
    plan = read_plan(written(tmp_path, READY), environ={"FLOWER_AUTH": "ann:pw"})
    items = evaluate_checklist(plan, JSON)
    assert len(items) == 15
    assert [(it.item, it.where) for it in items if not it.kept] == []
    assert all(it.where and not it.fix for it in items)


@pytest.mark.parametrize(
    ("changed", "into", "where"),
    [
        ('profile = "io"', "", "[pools.web]"),
        ("replicas = { min = 3, max = 4 }", "replicas = 3", "[pools]"),
        ('queues = ["urgent"]', 'queues = ["urgent", "later"]', "[queues]"),
        ("replicas = 3", "replicas = 2", "[queues.urgent] has 2"),
        ("min = 3", "min = 0", "[queues.later] has 0"),
        ("prefetch = 1", "prefetch = 4", "[pools.web] prefetches 4 per slot"),
        ('backoff = "1s"', 'backoff = "0s"', '[tasks."shop.*"].retry'),
        ('profile = "cpu"', 'profile = "cpu"\ngrace = "5s"', "[pools.batch].grace 5s"),
        ('auth = "${FLOWER_AUTH}"', "", "flower: no auth"),
    ],
)
def test_missing_items_are_reported_with_location_and_fix(tmp_path, changed, into, where):
    plan = read_plan(written(tmp_path, READY.replace(changed, into, 1)), environ={"FLOWER_AUTH": "ann:pw"})
    [item] = [it for it in evaluate_checklist(plan, JSON) if not it.kept]
    assert item.where == where
    assert item.fix


def test_console_takes_the_place_of_flower(tmp_path):
    plan = read_plan(
        written(tmp_path, READY.replace("[flower]", "[console]")), environ={"FLOWER_AUTH": "ann:pw"}
    )
    assert all(item.kept for item in evaluate_checklist(plan, JSON))


def test_settings_of_the_app_count(tmp_path):
    plan = read_plan(written(tmp_path, READY), environ={"FLOWER_AUTH": "ann:pw"})
    settings = {"accept_content": ["json", "application/x-python-serialize"], "result_expires": None}
    assert [it.where for it in evaluate_checklist(plan, settings) if not it.kept] == [
        "accept_content",
        "result_expires",
        "result_compression",
    ]


def test_the_command_answers_for_a_plan_without_anything_running(tmp_path, monkeypatch):
    monkeypatch.setitem(os.environ, "FLOWER_AUTH", "ann:pw")
    monkeypatch.syspath_prepend(tmp_path)
    named = ["--plan", str(written(tmp_path, READY.replace("[metrics]\n", "")))]
    said = CliRunner().invoke(cli, [*named, "doctor", "--checklist"])
    assert "12 of 15 kept" in said.output
    assert "local files" in said.stderr
    document = json.loads(CliRunner().invoke(cli, [*named, "doctor", "--checklist", "--json"]).stdout)
    assert (document["ok"], len(document["checklist"])) == (False, 15)
    assert {it["where"] for it in document["checklist"] if not it["kept"]} == {"[metrics]"}
    assert not list(tmp_path.glob(".celeriac/*.db"))
