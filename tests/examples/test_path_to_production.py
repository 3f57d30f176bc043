"""The README's quick start and the production checklist, typed by an ordinary user into a new environment.

No container runs. The Dockerfile's installation steps fill a second environment, which runs the Compose services.
"""

import os
import re
import shutil
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest
from ruamel.yaml import YAML

from celeriac_probe import dotenv
from servers.redis_server import RedisServer
from support.project import Project
from support.waiting import eventually

pytestmark = [pytest.mark.full, pytest.mark.timeout(1200)]

ROOT = Path(__file__).resolve().parents[2]
COMMAND = re.compile(r"^    ((?:mkdir|python3|pip|celeriac) .*)$", re.MULTILINE)
IN_SHOP = "cd shop && . .venv/bin/activate"
IN_IMAGE = "cd app && . ../image/bin/activate"


def shell(*lines: str) -> list[str]:
    command = ["bash", "-ec", "\n".join(lines)]
    if os.geteuid() == 0:
        return ["setpriv", "--reuid=65534", "--regid=65534", "--clear-groups", *command]
    return command


def type_in(home: Project, *lines: str, stdin: str = "") -> str:
    done = home.run(*shell(*lines), stdin=stdin, within=600)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout + done.stderr


@pytest.fixture
def home() -> Iterator[Project]:
    """The user's directory, with a clone. Another user cannot enter pytest's own directories."""
    with tempfile.TemporaryDirectory(dir="/tmp") as name:
        made = Project(Path(name), environ={})
        # The link to this Python may be in a home directory that the user cannot enter.
        python = Path(sys.base_prefix).resolve()
        made.environ.update(HOME=name, TMPDIR=name, PYTHONPATH="", PATH=f"{python}/bin:/usr/bin:/bin")
        made.folder.chmod(0o777)
        assert made.run("git", "clone", "--quiet", str(ROOT), "celeriac").returncode == 0
        yield made
        made.close()


def follow_quick_start(home: Project) -> None:
    page = (ROOT / "README.md").read_text().partition("## Quick start")[2].partition("\n## ")[0]
    *installation, start = COMMAND.findall(page)
    type_in(home, *installation)
    for name, text in re.findall(r"`([\w.]+)`:\n\n```\w+\n(.*?)```", page, re.DOTALL):
        type_in(home, f"cat > shop/{name}", stdin=text)
    up = home.start(*shell(IN_SHOP, f"exec {start}"))
    up.wait_for_log("ready: ")
    (send, _), *later = re.findall(r"^\$ (.*)\n([^$`]*)", page, re.MULTILINE)
    [task_id] = re.findall(r"sent as (\S+)", home.run(*shell(IN_SHOP, send)).stderr)

    def wait_for_output(command: str, shown: str) -> None:
        eventually(lambda: shown in home.run(*shell(IN_SHOP, command)).stdout, within=120)

    for command, shown in later:
        wait_for_output(command.replace("TASK_ID", task_id), shown.strip())
    assert up.stop() == 0


def follow_checklist(home: Project) -> None:
    page = (ROOT / "docs/production.md").read_text()
    plan = "\n".join(
        [(home.folder / "shop/celeriac.toml").read_text(), *re.findall(r"```toml\n(.*?)```", page, re.DOTALL)]
    )
    for table, key in re.findall(r"`(\[\w+\]) (keep\w*)`", page):
        if table not in plan:
            plan += f"{table}\n"
        plan = plan.replace(table, f'{table}\n{key} = "30d"')
    home.write("shop/celeriac.toml", plan)
    assert "warning: PLAN" not in type_in(home, IN_SHOP, *COMMAND.findall(page))


def build_image(home: Project) -> None:
    shutil.rmtree(home.folder / "celeriac")
    stage = (home.folder / "shop/Dockerfile").read_text().split("WORKDIR /app")[1].partition("\nFROM")[0]
    steps = re.findall(r"^RUN (.*)", stage.replace("\\\n", "").replace("/tmp/wheels", "wheels"), re.MULTILINE)
    type_in(home, "python3 -m venv image", "mkdir app", "cp -r shop/* app", IN_IMAGE, *steps)


def test_the_pages_lead_from_a_clone_to_running_services(
    home: Project, redis_server: RedisServer, postgres_url: str
) -> None:
    redis_server.flush()
    follow_quick_start(home)
    follow_checklist(home)
    build_image(home)

    services = YAML(typ="safe").load(home.folder / "shop/compose.yaml")["services"]
    assert set(services) == {"web", "beat", "recorder", "redis", "postgres"}
    assert services["web"]["stop_grace_period"] == f"{4 * 3600 + 5}s"
    environment = services["web"]["environment"]
    assert set(re.findall(r"\$\{(\w+):\?", str(environment))) == set(
        dotenv.read(home.folder / "shop/.env", {})
    )
    home.environ.update({name: value for name, value in environment.items() if "$" not in value})
    home.environ.update(CELERY_BROKER_URL=redis_server.url, CELERIAC_STATE=postgres_url)
    for name in ("recorder", "web"):
        home.start(*shell(IN_IMAGE, " ".join(["exec", *services[name]["command"]])))

    call = "from tasks import count_lines; print(count_lines.delay('orders.csv').get(timeout=300))"
    assert type_in(home, IN_IMAGE, "python", stdin=call) == "3\n"
    type_in(home, IN_IMAGE, "celeriac send tasks.count_lines missing.csv")
    eventually(lambda: "FileNotFoundError" in type_in(home, IN_IMAGE, "celeriac dead list"), within=120)
