"""The manifests and charts on a real Kubernetes API server. `scripts/test-versions cluster` runs these tests."""

import json
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from celeriac.deploy.folder import RenderedFolder
from celeriac.deploy.keda import autoscaled_pools
from celeriac.deploy.kubernetes.objects import namespace
from celeriac.deploy.targets import plans_by_environment, read_plan_with_variable_defaults, render
from celeriac.deploy.units import deployment_units
from celeriac.plan import Plan
from servers.kubernetes_server import ApiServer, running_api_server

pytestmark = [pytest.mark.full, pytest.mark.timeout(480)]

#: The examples that have a production environment. The others run on one host.
EXAMPLES = [
    file
    for file in sorted((Path(__file__).resolve().parents[3] / "examples").glob("*/celeriac.toml"))
    if "[environments.production" in file.read_text()
]
PLAN = """\
[celeriac]
name = "{name}"
broker = "${{BROKER_URL:-{broker}}}"
results = "redis://results.example/0"
state = "postgresql://db.example/shop"
needs = ["${{BROKER_URL:-}}"]
[queues.a]
[queues.b]
[pools.web]
queues = ["a", "b"]
concurrency = 2
replicas = {replicas}
[schedules.tick]
task = "tick"
every = "1h"
[flower]
keep_history = true
[metrics]
auth = "${{METRICS_AUTH:-}}"
[deploy]
scaler = "{scaler}"
prometheus = "http://prometheus.example:9090"
[environments.staging.beat]
replicas = 0
"""
RANGE = "{ min = 0, max = 9 }"


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ApiServer]:
    with running_api_server(tmp_path_factory.mktemp("kubernetes")) as running:
        yield running


def write_plan(
    folder: Path, name: str, replicas: str, scaler: str = "metrics-api", scheme: str = "redis"
) -> Plan:
    text = PLAN.format(name=name, replicas=replicas, scaler=scaler, broker=f"{scheme}://broker.example/0")
    (folder / "celeriac.toml").write_text(text)
    return read_plan_with_variable_defaults(folder / "celeriac.toml")


def rendered(plan: Plan, target: str, folder: Path) -> Path:
    RenderedFolder(folder / target, target, plan.name).write(render(plan, target))
    return folder / target


def deployments(server: ApiServer, name: str) -> dict[str, int]:
    items = json.loads(server.kubectl("get", "deployments", f"--namespace={name}", "--output=json"))["items"]
    return {item["metadata"]["name"]: item["spec"]["replicas"] for item in items}


def install_everything(server: ApiServer, plan: Plan, folder: Path) -> None:
    """Apply the manifests, and install, upgrade and roll back the chart in a second namespace."""
    own, other = namespace(plan), f"helm-{namespace(plan)}"[:63]
    for name in (own, other):
        server.create_namespace(name)
    server.apply("--kustomize", rendered(plan, "kubernetes", folder) / "base")
    if plan.metrics is not None:
        server.apply("--filename", rendered(plan, "prometheus", folder) / "operator.yaml")
    if autoscaled_pools(plan):
        server.apply("--kustomize", rendered(plan, "keda", folder))
    chart = rendered(plan, "helm", folder)
    server.helm("install", "it", chart, "--namespace", other)
    server.helm("upgrade", "it", chart, "--namespace", other, "--set", "image=registry.example/next:2")
    server.helm("rollback", "it", "--namespace", other)
    test_pod = server.run(
        "helm", "template", "it", chart, "-n", other, "-s", "templates/tests/queues.yaml"
    ).stdout
    server.apply("--filename=-", stdin=test_pod)
    assert deployments(server, own) == deployments(server, other)
    assert len(deployments(server, own)) == len(deployment_units(plan))
    for name in plans_by_environment(plan):
        server.apply("--kustomize", folder / "kubernetes/overlays" / name)
        server.helm("upgrade", "it", chart, "--namespace", other, "--values", chart / f"values-{name}.yaml")


@pytest.mark.parametrize("example", EXAMPLES, ids=lambda file: file.parent.name)
def test_example_is_accepted(server: ApiServer, example: Path, tmp_path: Path) -> None:
    install_everything(server, read_plan_with_variable_defaults(example, "production"), tmp_path)


@pytest.mark.parametrize(
    ("name", "scaler", "scheme"),
    [
        ("3d", "metrics-api", "redis"),
        ("42", "prometheus", "redis"),
        ("Shop_" + "x" * 70, "redis", "redis"),
        ("rabbit", "rabbitmq", "amqp"),
        ("elephant", "postgresql", "postgresql"),
    ],
    ids=lambda value: value[:12],
)
def test_unusual_name_and_each_scaler_are_accepted(
    server: ApiServer, tmp_path: Path, name: str, scaler: str, scheme: str
) -> None:
    install_everything(server, write_plan(tmp_path, name, RANGE, scaler, scheme), tmp_path)


def test_server_rejects_a_misspelt_field_of_a_scaled_object(server: ApiServer, tmp_path: Path) -> None:
    server.create_namespace("misspelt")
    text = render(write_plan(tmp_path, "misspelt", RANGE), "keda")["misspelt-web.yaml"]
    with pytest.raises(AssertionError, match="cooldown"):
        server.apply("--filename=-", stdin=re.sub("cooldownPeriod", "cooldown", text))


@pytest.mark.parametrize("tool", ["kubectl", "helm"])
def test_documented_step_keeps_the_pods_when_replicas_become_a_range(
    server: ApiServer, tmp_path: Path, tool: str
) -> None:
    def deploy(replicas: str) -> None:
        plan = write_plan(tmp_path, tool, replicas)
        if tool == "helm":
            server.helm("upgrade", "--install", "it", rendered(plan, "helm", tmp_path), "--namespace", tool)
        else:
            server.apply("--force-conflicts", "--kustomize", rendered(plan, "kubernetes", tmp_path) / "base")

    server.create_namespace(tool)
    deploy("6")
    server.kubectl("--namespace", tool, "scale", f"deployment/{tool}-web", "--replicas=7")
    deploy("{ min = 6, max = 9 }")
    assert deployments(server, tool)[f"{tool}-web"] == 7
