"""Messages that a Celery user meets on first use."""

import io

import pytest
from rich.console import Console

from celeriac.errors import PlanError
from celeriac.onboarding.tutorial import TutorialScreen
from celeriac.onboarding.tutorial.counts import QueueMessageCounts
from celeriac.plan import read_plan

pytestmark = pytest.mark.slow


def test_task_option_without_a_plan_key_points_to_its_celery_setting(tmp_path):
    (tmp_path / "celeriac.toml").write_text('[tasks."shop.add"]\nacks_late = true\n')
    with pytest.raises(PlanError, match="set task_acks_late for all tasks"):
        read_plan(tmp_path / "celeriac.toml")


def test_tutorial_omits_a_count_that_the_broker_does_not_report():
    output = io.StringIO()
    TutorialScreen(Console(file=output, width=80)).print_queues([QueueMessageCounts("light", 3, None, 2)])
    heading, row = [line.split() for line in output.getvalue().splitlines() if line.strip()]
    assert (heading, row[-2:]) == (["queue", "waiting", "workers"], ["3", "2"])
