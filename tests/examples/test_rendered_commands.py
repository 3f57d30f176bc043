"""What is rendered runs: each command of the assistant and of the ETL worker, with what its container would have.

They have to reach their services, keep their dead letters where others find them, and share their data.
"""

import json
import re
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

import psycopg
import pytest
from redis import Redis
from ruamel.yaml import YAML

from applications.assistant import new_assistant
from applications.example import EXAMPLES, LEFT_BEHIND
from applications.example_renderings import render_example
from celeriac.deploy.folder import RenderedFolder
from servers.postgres_server import PostgresServer
from servers.redis_server import free_port, running_redis
from support.container import Container, Image
from support.project import PROGRAMS
from support.waiting import eventually

ROOT = EXAMPLES.parent
WITHIN_S = 120.0
PASSWORD = "s3cret"


class Deployed:
    """The containers of a rendered example, on a Redis and a PostgreSQL of their own."""

    def __init__(self, name: str, folder: Path, addresses: dict[str, str]) -> None:
        self.name, self.root = name, folder
        self.project = folder / "project"
        shutil.copytree(EXAMPLES / name, self.project, ignore=LEFT_BEHIND)
        # What the head of the Dockerfile says comes first: Celeriac is on no index here.
        wheel = [
            sys.executable,
            "-m",
            "pip",
            "wheel",
            "--quiet",
            "--no-deps",
            "--wheel-dir",
            "wheels",
            str(ROOT),
        ]
        subprocess.run(wheel, cwd=self.project, check=True)
        if not (self.project / "Dockerfile").exists():
            self.render("dockerfile", ".")
        self.image = Image(self.project / "Dockerfile", self.project, folder / "image")
        self._addresses = addresses
        self.containers: dict[str, Container] = {}

    def render(self, target: str, folder: str) -> Path:
        """Write the files of a target that the example does not commit, and return their directory."""
        RenderedFolder(self.project / folder, target).write(render_example(self.name, target), force=True)
        return self.project / folder

    def environment(self, values: Mapping[str, str]) -> dict[str, str]:
        """The .env that somebody has filled in: `celeriac render env`, with its passwords and these values."""
        command = [str(PROGRAMS / "celeriac"), "--env", "production", "render", "env"]
        text = subprocess.run(command, cwd=self.project, capture_output=True, text=True, check=True).stdout
        asked = dict(re.findall(r"^#?(\w+)=(.*)$", text, re.MULTILINE))
        filled = {
            name: value.replace("PASSWORD", PASSWORD) for name, value in asked.items() if "PASSWORD" in value
        }
        filled.update({name: PASSWORD for name in asked if name.endswith("_PASSWORD")})
        assert set(values) <= set(asked), "every variable is asked for"
        return {**filled, **values}

    def run(
        self,
        name: str,
        command: list[str],
        variables: dict[str, str],
        volumes: dict[str, Path],
        probe: list[str],
    ) -> None:
        """Start a container, and wait until its probe finds it well.

        Where it would listen in its own network, it gets a port of this machine.
        """
        port = str(free_port())
        listening = re.search(r"0\.0\.0\.0:(\d+)", " ".join(command))

        def here(text: str) -> str:
            for there, address in self._addresses.items():
                text = text.replace(there, address)
            if listening is None:
                return text
            return text.replace("0.0.0.0", "127.0.0.1").replace(f":{listening[1]}", f":{port}")

        given = {key: here(value) for key, value in variables.items()}
        made = Container(self.image, self.root / name, given, volumes)
        self.containers[name] = made
        running = made.start(*map(here, command))

        def is_well() -> bool:
            assert running.is_running(), running.log
            return not probe or made.run(*map(here, probe)).returncode == 0

        eventually(is_well, within=WITHIN_S, every=0.5)

    def ask(self, name: str, *command: str) -> str:
        """Run a command in a container, as `exec` does."""
        done = self.containers[name].run("celeriac", *command, within=WITHIN_S)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout.strip()

    def close(self) -> None:
        for each in self.containers.values():
            each.close()


@pytest.fixture
def deployed(tmp_path: Path, postgres_server: PostgresServer) -> Iterator[Callable[[str], Deployed]]:
    """Build an example's image, beside a Redis and a PostgreSQL with the users and passwords that it expects."""
    made: list[Deployed] = []
    (tmp_path / "redis").mkdir()
    with running_redis(tmp_path / "redis") as redis:
        with Redis.from_url(redis.url) as client:
            client.config_set("requirepass", PASSWORD)

        def make(name: str) -> Deployed:
            with psycopg.connect(postgres_server.url, autocommit=True) as server:
                user = name.replace("-", "_")
                server.execute(f'DROP DATABASE IF EXISTS "{name}"')  # type: ignore[arg-type]
                server.execute(f"DROP ROLE IF EXISTS {user}")  # type: ignore[arg-type]
                server.execute(f"CREATE ROLE {user} LOGIN")  # type: ignore[arg-type]
                server.execute(f'CREATE DATABASE "{name}" OWNER {user}')  # type: ignore[arg-type]
            addresses = {
                "@redis:6379": f"@127.0.0.1:{redis.port}",
                "@postgres:5432": f"@127.0.0.1:{postgres_server.port}",
            }
            made.append(Deployed(name, tmp_path / name, addresses))
            return made[-1]

        yield make
        for each in made:
            each.close()


def documents(folder: Path) -> Iterator[dict[str, Any]]:
    for file in sorted(folder.glob("*.yaml")):
        yield from YAML(typ="safe", pure=True).load_all(file.read_text())


def of_a_pod(container: dict[str, Any], secret: Mapping[str, str]) -> dict[str, str]:
    """The variables of a container in a cluster; it is not started without a key that it needs."""
    given = {}
    for each in container["env"]:
        if "value" in each:
            given[each["name"]] = each["value"]
            continue
        key = each["valueFrom"]["secretKeyRef"]
        assert key["optional"] or key["key"] in secret, key
        if key["key"] in secret:
            given[each["name"]] = secret[key["key"]]
    return given


def probe_of(container: dict[str, Any]) -> list[str]:
    ready = container.get("readinessProbe", {})
    if "exec" in ready:
        return list(ready["exec"]["command"])
    if "httpGet" not in ready:
        return []
    port = container["ports"][0]["containerPort"]
    url = f"http://127.0.0.1:{port}{ready['httpGet']['path']}"
    return ["python", "-c", f"import urllib.request as u; u.urlopen('{url}', timeout=3)"]


@pytest.mark.full
def test_the_assistant_runs_as_its_pods_would(deployed: Callable[[str], Deployed], tmp_path: Path) -> None:
    assistant = deployed("assistant")
    services = new_assistant(tmp_path / "services")
    try:
        services.start_make("services").wait_for_log("services are ready", within=WITHIN_S)
        names = ("MODEL_URL", "SEARCH_URL", "SMTP_URL", "LANGFUSE_HOST")
        secret = assistant.environment(
            {
                **{name: services.environ[name] for name in names},
                "LANGFUSE_PUBLIC_KEY": "pk-local",
                "LANGFUSE_SECRET_KEY": "sk-local",
            }
        )
        for each in documents(assistant.render("kubernetes", "deploy/kubernetes") / "base"):
            if each["kind"] == "Deployment" and each["spec"]["replicas"]:
                start_pod(assistant, each, secret)
        high, low, recorder = "celery-worker-high", "celery-worker-low", "assistant-recorder"
        asked = assistant.ask(
            high, "send", "app.tasks.chat.answer", "ann", "Why do onions make me weep?", "--wait", "60"
        )
        assert "a gas that makes the eyes weep" in asked
        # One pod has asked, another counts, in the database that both see.
        assert assistant.ask(low, "send", "app.tasks.leaderboard.refresh", "--wait", "60").endswith("1")
        card = assistant.ask(high, "send", "app.tasks.images.render_card", "Salt", "--wait", "60")
        [picture] = re.findall(r"[\w/.-]+\.png", card)
        assert (assistant.containers[low].folder / "data" / "images" / Path(picture).name).is_file()
        assistant.ask(low, "send", "app.tasks.storage.store", "no such file")
        letters = eventually(
            lambda: json.loads(assistant.ask(recorder, "dead", "list", "--json")), within=WITHIN_S
        )
        assert "app.tasks.storage.store" in json.dumps(letters)
        assert {name: each.written() for name, each in assistant.containers.items() if each.written()} == {}
    finally:
        services.close()


def start_pod(assistant: Deployed, deployment: dict[str, Any], secret: Mapping[str, str]) -> None:
    """Start the containers of a pod: its volumes are its own, but for those that are claims."""
    name, pod = deployment["metadata"]["name"], deployment["spec"]["template"]["spec"]
    claims = {
        each["name"]: each["persistentVolumeClaim"]["claimName"]
        for each in pod["volumes"]
        if len(each) == 2 and "persistentVolumeClaim" in each
    }
    volumes = {}
    for mount in pod["containers"][0]["volumeMounts"]:
        volume = assistant.root / "volumes" / claims.get(mount["name"], f"{name}-{mount['name']}")
        if mount["mountPath"].startswith("/app/") and "subPath" not in mount:
            volumes[mount["mountPath"].removeprefix("/app/")] = volume
    for container in (*pod.get("initContainers", ()), *pod["containers"]):
        called = name if container["name"] == "celeriac" else f"{name}-{container['name']}"
        assistant.run(called, container["command"], of_a_pod(container, secret), volumes, probe_of(container))


def of_a_service(service: dict[str, Any], environment: Mapping[str, str]) -> dict[str, str]:
    """The variables of a service, filled in as Compose does; it refuses to start without one that is needed."""

    def value(found: re.Match[str]) -> str:
        if found[0] == "$$":
            return "$"
        assert environment.get(found[1]) or found[2] == ":-", found[0]
        return environment.get(found[1]) or found[3]

    given = {}
    for name, text in service["environment"].items():
        if text is not None:
            given[name] = re.sub(r"\$\$|\$\{(\w+)(:[-?])([^}]*)\}", value, text)
        elif name in environment:
            given[name] = environment[name]
    return given


@pytest.mark.soak
def test_the_etl_worker_runs_as_its_services_would(deployed: Callable[[str], Deployed]) -> None:
    etl = deployed("worker-celery-etl")
    api = subprocess.Popen(
        [sys.executable, "-c", SERVE_USERS], cwd=etl.project, stdout=subprocess.PIPE, text=True
    )
    try:
        assert api.stdout is not None
        warehouse = f"postgresql://worker_celery_etl:{PASSWORD}@postgres:5432/worker-celery-etl"
        environment = etl.environment(
            {"USERS_API_URL": api.stdout.readline().strip(), "DATABASE_URL": warehouse}
        )
        [compose] = documents(etl.project / "deploy" / "compose")
        for name, service in compose["services"].items():
            if name in ("redis", "postgres"):
                continue
            mounted = dict(reversed(each.split(":")) for each in service["volumes"])
            volumes = {
                path.removeprefix("/app/"): etl.root / "volumes" / volume for path, volume in mounted.items()
            }
            kind, *check = service.get("healthcheck", {}).get("test", ["CMD"])
            check = ["sh", "-c", *check] if kind == "CMD-SHELL" else check
            etl.run(name, service["command"], of_a_service(service, environment), volumes, check)
        user = etl.ask("worker-api", "send", "src.tasks.etl_tasks.fetch_user_data", "1", "--wait", "60")
        assert '"user_id": 1' in user or "'user_id': 1" in user
        shared = etl.containers["worker"].folder / "data" / "sales.csv"
        shared.write_text("category,value,count\nbooks,12.5,3\n")
        rows = etl.ask(
            "worker",
            "send",
            "src.tasks.etl_tasks.load_data",
            '[{"category": "books", "value": 12.5, "count": 3}]',
            "sales",
            "--wait",
            "60",
        )
        assert "rows_loaded" in rows
        etl.ask("worker-etl", "send", "src.tasks.etl_tasks.extract_data", "data/sales.csv", "--wait", "60")
        day = subprocess.run(["date", "-u", "+%F"], capture_output=True, text=True, check=True).stdout.strip()
        report = etl.ask("beat", "send", "src.tasks.report_tasks.generate_daily_report", day, "--wait", "60")
        [file] = re.findall(r"sales-[\d-]+\.csv", report)
        assert "books,12.5,3" in (etl.containers["flower"].folder / "reports" / file).read_text()
        etl.ask("worker", "send", "src.tasks.etl_tasks.extract_data", "data/none.csv")
        letters = eventually(
            lambda: json.loads(etl.ask("recorder", "dead", "list", "--json")), within=WITHIN_S
        )
        assert "extract_data" in json.dumps(letters)
        assert {name: each.written() for name, each in etl.containers.items() if each.written()} == {}
    finally:
        api.terminate()
        api.wait()


SERVE_USERS = """\
import signal
from demo.users_api import running_users_api
with running_users_api() as server:
    print(server.url, flush=True)
    signal.pause()
"""
