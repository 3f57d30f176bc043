"""The files in an example's deploy/ are what its plan is rendered to; after a change: `make render` there."""

import re
import tomllib
from pathlib import Path

import pytest
from packaging.requirements import Requirement

from applications.example import EXAMPLES
from applications.example_renderings import DEPLOYED, production_plan, render_example
from celeriac.app.services.backlog_polling import max_wait_seconds_by_queue
from celeriac.deploy.folder import RenderedFolder
from celeriac.deploy.targets import read_plan_with_variable_defaults, render
from celeriac.executors.autoscale import QueueSample, ScalingBounds, ScalingController
from celeriac.plan.extras import required_extras

RENDERED = [EXAMPLES / name / "deploy" / "compose" for name in DEPLOYED]


def test_examples_carry_rendered_files():
    assert {folder.parents[1].name for folder in RENDERED} >= {"assistant", "showcase"}


@pytest.mark.parametrize("folder", RENDERED, ids=lambda folder: str(folder.relative_to(EXAMPLES)))
def test_rendered_files_of_an_example_are_current(folder: Path):
    plan = read_plan_with_variable_defaults(folder.parents[1] / "celeriac.toml", "production")
    differences = list(RenderedFolder(folder, folder.name).diff_lines(render(plan, folder.name)))
    assert differences == []


def test_command_in_the_compose_header_generates_every_required_variable():
    example = EXAMPLES / "portfolio"
    text = (example / "deploy" / "compose" / "compose.yaml").read_text()
    [environment] = re.findall(r"celeriac(?: --env (\w+))? render env >> .env", text)
    asked = render(read_plan_with_variable_defaults(example / "celeriac.toml", environment or None), "env")[
        ".env.example"
    ]
    assert set(re.findall(r"\$\{(\w+):\?", text)) <= set(re.findall(r"^(\w+)=", asked, re.MULTILINE))


@pytest.mark.parametrize("folder", sorted({folder.parents[1] for folder in RENDERED}), ids=lambda it: it.name)
def test_example_installs_the_extras_of_its_production_plan(folder: Path):
    listed = [line for file in folder.glob("requirements.txt") for line in file.read_text().splitlines()]
    listed += (
        tomllib.loads((folder / "pyproject.toml").read_text()).get("project", {}).get("dependencies", [])
    )
    needed = {
        need.extra
        for need in required_extras(read_plan_with_variable_defaults(folder / "celeriac.toml", "production"))
    }
    # The rendered image brings Celeriac itself, so a project need not name it.
    assert all(needed <= Requirement(line).extras for line in listed if line.startswith("celeriac"))


@pytest.mark.full(except_for=["showcase"])
@pytest.mark.parametrize("example", ["assistant", "cluster", "portfolio", "showcase"])
def test_example_renders_each_target_of_its_makefile(example: str):
    [targets] = re.findall(r"for target in (.*);", (EXAMPLES / example / "Makefile").read_text())
    assert all(render_example(example, target) for target in targets.split())
    manifests = "".join(render_example(example, "kubernetes").values())
    for pool in production_plan(example).pools:
        assert f"celeriac, worker, {pool}" in manifests


def test_cluster_example_scales_out_above_100_queued_tasks():
    plan = production_plan("cluster")
    pool = plan.pools["data"]
    bounds = ScalingBounds(pool.replica_range.min, pool.replica_range.max)
    controller = ScalingController(max_wait_seconds_by_queue(plan, pool.queues), slots_each=pool.concurrency)

    def workers_at(second: int, queued: int) -> int:
        # These tasks are so short that none of them waits long.
        sample = QueueSample(name="data_queue", messages=queued, oldest_age_s=0.5)
        return controller.decide_size(
            bounds, [sample], units=3, running=8, ended=200 * second, now=second
        ).units

    assert {workers_at(second, 0) for second in range(30)} == {3}
    assert workers_at(30, 101) == 6
