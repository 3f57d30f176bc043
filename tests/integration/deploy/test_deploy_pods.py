"""The rendered pods through their whole life, with the rendered user, volumes, variables, probes and scaling URL."""

import json
import math
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from itertools import count
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import pytest
from ruamel.yaml import YAML

from support.pods import Pod, RootFilesystem, require_namespaces
from support.project import Project
from support.waiting import eventually

PLAN = """\
[celeriac]
name = "shop"
imports = ["shop_tasks"]
broker = "${BROKER_URL:-redis://redis:6379/0}"
state = "${DATABASE_URL:-postgresql://postgres/shop}"
[celery]
accept_content = ["json", "pickle"]  # Celery refuses this for a user or group that it takes for root
broker_transport_options = { lease = 6 }
[queues.default]
[queues.mail]
max_length = 1
when_full = "spool"
[pools.web]
queues = ["default"]
resources = { cpu = "1" }
replicas = { min = 0, max = 3 }
[pools.mail]
queues = ["mail"]
concurrency = 1
replicas = { min = 0, max = 1 }
[tasks."shop.mail"]
queue = "mail"
[sending.spool]
path = "data/spool.db"
[metrics]
auth = "${METRICS_AUTH:-}"
[deploy]
shared = { data = "1GiB" }
"""
TASKS = """\
import os, time
from pathlib import Path
from celery import shared_task

def note(text):
    with open("data/notes", "a") as notes:
        notes.write(f"{text}\\n")

while Path("data/import slowly").exists():
    note("importing")
    time.sleep(0.2)

@shared_task(name="shop.hold")
def hold(name):
    note(f"{name} started in VERSION as {os.getuid()}:{os.getgid()}")
    while not Path("data", name).exists():
        time.sleep(0.05)
    note(f"{name} finished")

@shared_task(name="shop.mail")
def mail():
    note("mailed")

@shared_task(name="shop.fan_out")
def fan_out():
    for _ in range(5):
        mail.delay()
"""
TOKEN = {"Authorization": "Bearer keda:token"}
SEND = "import celeriac, sys; celeriac.create_app('celeriac.toml').send_task(sys.argv[1], sys.argv[2:])"


class Cluster:
    """Stands in for the Deployment controller and for KEDA."""

    def __init__(self, project: Callable[..., Project], secret: dict[str, str]) -> None:
        self._project, self._secret, self._numbers = project, secret, count(1)
        self.node = project()
        self.data = self.node.folder / "shop-data"
        self.release("one")
        self.recorder, self.metrics = self.start("recorder"), self.start("metrics").wait_until_ready()

    def release(self, version: str) -> None:
        """Render a version of the project and build its image."""
        source = self._project(plan=PLAN, tasks=TASKS.replace("VERSION", version))
        for target in ("dockerfile", "kubernetes", "keda"):
            done = source.celeriac("render", target, "--output", "." if target == "dockerfile" else target)
            assert done.returncode == 0, done.stderr
        self._objects: dict[tuple[str, str], Any] = {("Secret", "shop-environment"): self._secret}
        for file in (*source.folder.glob("kubernetes/base/*.yaml"), *source.folder.glob("keda/*.yaml")):
            for item in YAML(typ="safe", pure=True).load_all(file.read_text()):
                self._objects[item["kind"], item.get("metadata", {}).get("name")] = item
        self._image = RootFilesystem(source, self.node.folder / f"image-{version}")

    def start(self, name: str) -> Pod:
        return Pod(self.node, self._image, f"{name}-{next(self._numbers)}", self._objects, f"shop-{name}")

    def send(self, *call: str) -> None:
        done = self.recorder.exec("python", "-c", SEND, *call)
        assert done.returncode == 0, done.stderr

    def wanted_pods(self, pool: str) -> int | None:
        """Ask the ScaledObject's URL with its credentials."""
        [trigger] = self._objects["ScaledObject", f"shop-{pool}"]["spec"]["triggers"]
        authentication = self._objects["TriggerAuthentication", trigger["authenticationRef"]["name"]]
        [token] = authentication["spec"]["secretTargetRef"]
        headers = {"Authorization": f"Bearer {self._objects['Secret', token['name']][token['key']]}"}
        reply = self.metrics.get(urlsplit(trigger["metadata"]["url"]).path, headers)
        return None if reply is None else math.ceil(json.loads(reply)[trigger["metadata"]["valueLocation"]])

    def wait_for_demand(self, pool: str, pods: int) -> None:
        eventually(lambda: self.wanted_pods(pool) == pods, within=90, every=0.3)

    def notes(self) -> Counter[str]:
        file: Path = self.data / "notes"
        return Counter(file.read_text().splitlines() if file.exists() else ())

    def wait_for_note(self, text: str, times: int = 1) -> None:
        eventually(lambda: self.notes()[text] >= times, within=120)


@pytest.fixture(params=["redis", "postgres"])
def cluster(request: pytest.FixtureRequest, project: Callable[..., Project], postgres_url: str) -> Cluster:
    require_namespaces()
    broker = postgres_url
    if request.param == "redis":
        server = request.getfixturevalue("redis_server")
        server.flush()
        broker = server.url
    return Cluster(
        project, {"BROKER_URL": broker, "DATABASE_URL": postgres_url, "METRICS_AUTH": "keda:token"}
    )


@pytest.mark.timeout(480)
@pytest.mark.full
def test_pods_start_update_stop_and_scale_without_losing_a_task(cluster: Cluster) -> None:
    # The first task wakes the pool.
    cluster.wait_for_demand("web", 0)
    cluster.send("shop.fan_out")
    cluster.send("shop.hold", "first")
    cluster.wait_for_demand("web", 2)
    old = cluster.start("web").wait_until_ready()
    cluster.wait_for_note("first started in one as 10001:10001")

    # A rolling update lets the running task finish.
    cluster.release("two")
    new = cluster.start("web").wait_until_ready()
    with ThreadPoolExecutor() as background:
        deleted = background.submit(old.delete)
        try:
            old.main.wait_for_log("Warm shutdown")
        finally:
            (cluster.data / "first").touch()
        # The container ends with its first process, which also ends preStop.
        assert deleted.result() == 0, old.main.log

    # The pool scales to zero. The tasks that its pods spooled wake the other pool.
    cluster.wait_for_demand("web", 0)
    assert new.delete() == 0, new.main.log
    cluster.wait_for_demand("mail", 5)
    mail = cluster.start("mail")
    cluster.wait_for_note("mailed", 5)
    assert mail.delete() == 0, mail.main.log

    # A pod that is deleted while it imports the app exits without taking a task.
    cluster.send("shop.hold", "second")
    (cluster.data / "import slowly").touch()
    starting = cluster.start("web")
    cluster.wait_for_note("importing")
    assert starting.delete() == 0, starting.main.log
    (cluster.data / "import slowly").unlink()

    # The task of a pod that is lost with its node wakes the pool again.
    lost = cluster.start("web")
    cluster.wait_for_note("second started in two as 10001:10001")
    lost.lose()
    eventually(lambda: '"ready":1' in (cluster.metrics.get("/scale/web", TOKEN) or ""), within=90, every=0.3)
    (cluster.data / "second").touch()
    cluster.start("web")
    cluster.wait_for_note("second finished")

    notes = cluster.notes()
    del notes["importing"]
    assert notes == {
        "first started in one as 10001:10001": 1,
        "first finished": 1,
        "mailed": 5,
        "second started in two as 10001:10001": 2,
        "second finished": 1,
    }
    assert (cluster.recorder.delete(), cluster.metrics.delete()) == (0, 0)
