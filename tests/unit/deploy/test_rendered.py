"""What is rendered: the same each time, without secrets, in seconds, and the questions that dashboards ask.

CELERIAC_WRITE_GOLDEN=1 .venv/bin/python -m pytest tests/unit/deploy -k dashboards      writes these anew: read the diff
"""

import json
import os
import time
from datetime import timedelta
from pathlib import Path

import pytest

from celeriac.deploy.targets import TARGETS, render
from celeriac.errors import DeployError
from celeriac.plan import Metrics, Plan, Pool, Queue

QUESTIONS = Path(__file__).with_name("grafana_questions.txt")


def test_dashboard_queries_match_the_recorded_list(assistant):
    """The other targets are compared byte by byte where examples carry them, see test_examples_rendered."""
    asked = []
    for path, text in render(assistant, "grafana").items():
        if path.endswith(".json"):
            for panel in json.loads(text)["panels"]:
                asked.append(f"{Path(path).stem}: {panel['title']} ({panel['type']})\n")
                asked += [f"  {' '.join(target['expr'].split())}\n" for target in panel["targets"]]
    if os.environ.get("CELERIAC_WRITE_GOLDEN"):
        QUESTIONS.write_text("".join(asked))
    assert QUESTIONS.read_text() == "".join(asked)


@pytest.mark.parametrize("target", TARGETS)
def test_rendered_files_contain_no_local_secret(assistant, target):
    for path, text in render(assistant, target).items():
        assert "s3cret" not in text, path


@pytest.mark.parametrize("target", TARGETS)
def test_the_same_plan_gives_the_same_files(assistant, target):
    assert render(assistant, target) == render(assistant, target)


def test_unknown_target_is_rejected_with_the_known_ones(assistant):
    with pytest.raises(DeployError, match="kompose") as refused:
        render(assistant, "kompose")
    assert refused.value.known == tuple(TARGETS)


@pytest.mark.full
@pytest.mark.parametrize("target", ["kubernetes", "prometheus"])
@pytest.mark.slow
def test_many_pools_are_rendered_in_seconds(target, time_budget):
    names = [f"p{number}" for number in range(500)]
    plan = Plan(
        broker="redis://redis.example/0",
        state="postgresql://db.example/shop",
        queues={name: Queue(max_wait=timedelta(seconds=30)) for name in names},
        pools={name: Pool(queues=(name,), replicas=2) for name in names},
        metrics=Metrics(),
    )
    started = time.process_time()
    assert render(plan, target)
    time_budget(time.process_time() - started, 12)  # a slow machine needs 5
