"""A variable that the plan reads either takes effect in a deployment, or `render` says that it does not."""

import re
import subprocess
import sys

import pytest
from ruamel.yaml import YAML

from celeriac.deploy.ignored_variables import warn_of_rendered_defaults, warn_of_variables_left_out
from celeriac.deploy.targets import read_plan_with_variable_defaults, render

PLAN = """\
[celeriac]
name = "shop"
broker = "${QUEUE_URL:-redis://redis/0}"
state = "postgresql://${DB_HOST:-localhost}/shop"
[queues.default]
[pools.web]
queues = ["default"]
replicas = "${COPIES:-2}"
prefetch = "${PREFETCH:-2}"
[deploy]
release = "printenv QUEUE_URL"
"""
BUNDLED = "redis://:pw@redis:6379/0"


@pytest.fixture
def plan(tmp_path):
    (tmp_path / "celeriac.toml").write_text(PLAN)
    return read_plan_with_variable_defaults(tmp_path / "celeriac.toml")


def output_in_container(plan, url, arguments=None):
    service = YAML(typ="safe").load(render(plan, "compose")["compose.yaml"])["services"]["release"]
    dotenv = {"QUEUE_URL": url, "REDIS_PASSWORD": "pw"}
    environ = {
        name: re.sub(r"\$\{(\w+).*?\}", lambda found: dotenv.get(found[1], ""), text)
        for name, text in service["environment"].items()
    }
    command = [sys.executable, *(arguments or service["command"][1:])]
    return subprocess.check_output(command, env=environ, cwd=plan.folder, text=True).strip()


@pytest.mark.parametrize(
    "url",
    [
        "",
        "redis://localhost",
        "redis://:a@127.0.0.1:1/0",
        "redis://[::1]/0",
        "redis://redis/0",
        "sqlite:///a.db",
    ],
)
def test_url_for_development_leaves_the_bundled_server_in_use(plan, url):
    assert output_in_container(plan, url) == BUNDLED


@pytest.mark.parametrize(
    "url", ["redis://redis:localhost@redis.example/0", "postgresql:///shop?host=db.example"]
)
def test_url_of_another_host_wins_in_the_application_and_in_the_plan(plan, url):
    assert output_in_container(plan, url) == url
    assert (
        output_in_container(plan, url, ["-c", "import celeriac; print(celeriac.read_plan().broker)"]) == url
    )


@pytest.mark.parametrize("target", ["compose", "kubernetes", "helm"])
def test_variables_that_containers_do_not_receive_are_named(plan, target):
    (plan.folder / ".env").write_text(
        "CELERY_RESULT_BACKEND=redis://cache.example\nCELERIAC_STATE=postgresql://db.example/shop\n"
        "CELERIAC_COORDINATION=redis://localhost\nCELERY_CONCURRENCY=3\n"
    )
    warnings = warn_of_variables_left_out(plan, target)
    assert {warning.message.split()[0] for warning in warnings} == {
        "CELERY_RESULT_BACKEND",
        "CELERY_CONCURRENCY",
        "DB_HOST",
    }


@pytest.mark.parametrize("target", ["compose", "kubernetes", "systemd", "supervisor"])
def test_variable_whose_default_is_rendered_is_named(plan, target):
    (plan.folder / ".env").write_text("COPIES=5\nPREFETCH=5\nQUEUE_URL=redis://cache.example\n")
    [warning] = warn_of_rendered_defaults(plan, target, render(plan, target))
    assert warning.message.startswith("COPIES is set")
