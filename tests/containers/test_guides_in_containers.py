"""The Django and Compose guides, followed with real containers."""

import re
import shlex
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from containers.stack import WITHIN_S, Stack
from support.waiting import eventually

HOW_TO = Path(__file__).resolve().parents[2] / "docs" / "how-to"
TASKS = """\
import time
from pathlib import Path

import celeriac


@celeriac.task
def tick():
    pass


@celeriac.task
def hold():
    with open(".celeriac/runs", "a") as runs:
        runs.write("started\\n")
    while not Path(".celeriac/go-on").exists():
        time.sleep(0.1)
    with open(".celeriac/runs", "a") as runs:
        runs.write("ended\\n")
"""


def code_blocks(page: str, language: str) -> list[str]:
    return re.findall(rf"```{language}\n(.*?)```", (HOW_TO / page).read_text(), re.DOTALL)


def test_project_of_the_django_guide_runs_its_task(stack: Callable[..., Stack]) -> None:
    site = stack("mysite")
    settings, tasks, *_ = code_blocks("django.md", "python")
    site.write(
        {
            "manage.py": "import os, sys\nfrom django.core.management import execute_from_command_line\n"
            "os.environ.setdefault('DJANGO_SETTINGS_MODULE', 'mysite.settings')\nexecute_from_command_line(sys.argv)\n",
            "mysite/__init__.py": "",
            "mysite/settings.py": "SECRET_KEY = 'x'\nINSTALLED_APPS = ['shop']\n"
            "DATABASES = {'default': {'ENGINE': 'django.db.backends.sqlite3', 'NAME': '.celeriac/site.db'}}\n"
            + settings,
            "shop/__init__.py": "",
            "shop/tasks.py": tasks,
            "celeriac.toml": code_blocks("django.md", "toml")[0]
            + '[deploy]\nrelease = "python manage.py migrate"\n',
        }
    )
    (site.folder / "celeriac.toml").chmod(0o600)
    site.celeriac = [sys.executable, "manage.py", "celeriac"]
    site.build()
    site.up()
    assert "paid 5" in site.send("shop.tasks.pay", "5")


@pytest.fixture
def shop(stack: Callable[..., Stack]) -> Stack:
    """The example plan of the deployment guides."""
    shop = stack("shop")
    plan = code_blocks("deploy.md", "toml")[0].replace("registry.example/", "")
    shop.write({"celeriac.toml": plan, "shop_tasks.py": TASKS})
    return shop


def edit_plan(shop: Stack, old: str, new: str) -> None:
    plan = (shop.folder / "celeriac.toml").read_text()
    assert old in plan
    shop.write({"celeriac.toml": plan.replace(old, new)})


def test_documented_upgrade_keeps_the_new_workers_and_drains_the_old(shop: Stack) -> None:
    shop.build()
    shop.up()
    assert shop.exec("redis", "sh", "-c", "stat -c %u /proc/1").strip() != "0"
    old = {container["Id"] for container in shop.containers("web")}
    shop.exec("recorder", "celeriac", "send", "shop_tasks.hold")
    eventually(lambda: shop.exec("recorder", "cat", ".celeriac/runs", check=False), within=WITHIN_S)
    edit_plan(shop, "shop:1.4", "shop:1.5")
    shop.build()

    steps = re.findall(
        r"^    (.*)", (HOW_TO / "compose.md").read_text().partition("## Upgrade")[2], re.MULTILINE
    )
    *for_one_pool, last = steps[
        steps.index("old=$(docker compose ps --quiet web)") : steps.index("docker compose stop")
    ]
    # The task ends a few seconds after its worker has been asked to stop.
    shop.compose("exec", "--detach", "recorder", "sh", "-c", RELEASE_TASK_WHEN_DRAINING)

    def run(script: str) -> None:
        # pytest shows the old workers' logs if the test fails.
        script = script.replace("docker rm", "docker compose logs web && docker rm")
        script = script.replace("docker compose", shlex.join(shop.engine.compose_command()))
        script = re.sub(r"\bdocker (?=stop|rm)", f"{shop.engine.program} ", script)
        sys.stdout.write(shop.engine.run("sh", "-ec", script, cwd=shop.folder))

    run("\n".join(for_one_pool))
    new = {container["Id"]: container["State"]["StartedAt"] for container in shop.containers("web")}
    assert len(new) == 2
    assert not old & new.keys()
    run(last)
    assert {container["Id"]: container["State"]["StartedAt"] for container in shop.containers("web")} == new
    assert shop.containers("recorder")[0]["Config"]["Image"].endswith("shop:1.5")
    assert shop.exec("recorder", "cat", ".celeriac/runs") == "started\nended\n"


RELEASE_TASK_WHEN_DRAINING = (
    "until celeriac probe --ready | grep -q stopping; do sleep 1; done; sleep 15; touch .celeriac/go-on"
)


def test_failed_release_command_starts_no_worker(shop: Stack) -> None:
    edit_plan(shop, "[deploy]\n", """[deploy]\nrelease = "sh -c 'code=7; exit $code'"\n""")
    shop.build()
    with pytest.raises(AssertionError, match="exit 7"):
        shop.up()
    assert not any(container["State"]["Running"] for container in shop.containers("web"))
