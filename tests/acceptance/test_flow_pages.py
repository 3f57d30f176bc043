"""The plans in these pages are valid, and their code runs."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from celeriac.plan import check, read_plan

PAGES = Path(__file__).resolve().parents[2] / "docs" / "how-to"
#: The pages whose plans are complete when BASE is added.
NAMES = (
    *("alerts", "batches", "brokers", "choose-a-limit", "circuit-breakers", "dead-letters"),
    *("existing-schedules", "fallback-broker", "flower", "hooks", "limits", "logs", "monitoring", "probes"),
    *("rate-limits", "redis", "redis-cluster", "results", "retries", "sqs", "tasks", "tracing"),
    *("unique-tasks", "../reference/flow-control", "../reference/redis"),
)
BASE = """\
[queues.default]
[pools.web]
queues = ["default"]
[pools.batch]
queues = ["default"]
[pools.mail]
queues = ["default"]
"""
VARIABLES = {
    **dict.fromkeys(("FLOWER_BASIC_AUTH", "METRICS_BASIC_AUTH"), "ada:secret"),
    **dict.fromkeys(("SLACK_URL", "HEARTBEAT_URL"), "http://127.0.0.1:1/hook"),
}


def blocks(language: str):
    for name in NAMES:
        found = re.findall(rf"```{language}\n(.*?)```", (PAGES / f"{name}.md").read_text(), re.DOTALL)
        for number, text in enumerate(found, start=1):
            yield pytest.param(text, id=f"{name}-{number}")


@pytest.mark.parametrize("text", list(blocks("toml")))
def test_every_plan_shown_is_valid(text, tmp_path):
    path = tmp_path / "celeriac.toml"
    path.write_text(text + BASE)
    assert check(read_plan(path, environ=VARIABLES)) == []


def test_all_the_code_shown_runs(tmp_path):
    (tmp_path / "shown.py").write_text("\n\n".join(block.values[0] for block in blocks("python")))
    ended = subprocess.run(
        [sys.executable, "shown.py"], cwd=tmp_path, capture_output=True, text=True, check=False
    )
    assert ended.returncode == 0, ended.stderr
