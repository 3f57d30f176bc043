"""Kubernetes manifests, checked with the API schemas, Kustomize and the restricted security standard."""

import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import kubernetes_validate
import pytest
from ruamel.yaml import YAML

from celeriac.deploy.folder import RenderedFolder
from celeriac.deploy.kubernetes import manifests_by_file_name
from celeriac.deploy.targets import read_plan_with_variable_defaults, render
from celeriac.deploy.yaml import strip_comments_and_anchors
from celeriac.errors import DeployError
from celeriac.plan import Plan
from support.programs import needed

PLAN = Path(__file__).resolve().parents[2] / "unit" / "deploy" / "assistant.toml"
VERSIONS = [f"1.{minor}" for minor in range(30, 38)]


@pytest.fixture
def plan(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Plan:
    monkeypatch.setenv("SENTRY_DSN", "https://key@sentry.example/1")
    shutil.copy(PLAN, tmp_path / "celeriac.toml")
    return read_plan_with_variable_defaults(tmp_path / "celeriac.toml")


@pytest.fixture
def project(plan: Plan, tmp_path: Path) -> Path:
    """The rendered Kustomize project on disk."""
    RenderedFolder(tmp_path / "k8s", "kubernetes").write(render(plan, "kubernetes"))
    return tmp_path / "k8s"


def documents(text: str) -> list[Any]:
    reader = YAML(typ="safe", pure=True)
    reader.version = "1.1"  # as Kubernetes reads
    return [each for each in reader.load_all(text) if each is not None]


def kustomize(folder: Path) -> list[Any]:
    """Build an overlay with the real Kustomize."""
    command = [needed("kubectl"), "kustomize", str(folder)]
    built = subprocess.run(command, capture_output=True, text=True, check=False)
    assert built.returncode == 0, built.stderr
    return documents(built.stdout)


def by_key(objects: list[Any]) -> dict[tuple[str, str], Any]:
    return {(each["kind"], each["metadata"]["name"]): each for each in objects}


def pods(objects: list[Any]) -> Iterator[tuple[str, Any]]:
    for each in objects:
        if each["kind"] == "Deployment":
            yield each["metadata"]["name"], each["spec"]["template"]["spec"]


@pytest.mark.parametrize("version", VERSIONS)
@pytest.mark.full(except_for=["1.30"])
def test_every_object_matches_the_kubernetes_schema(project: Path, version: str) -> None:
    checked = 0
    for each in kustomize(project / "base"):
        kubernetes_validate.validate(each, version, strict=True)
        checked += 1
    assert checked == 14


@pytest.mark.full(except_for=["production"])
@pytest.mark.parametrize("environment", ["production", "staging"])
def test_overlay_matches_the_plan_with_that_environment(plan: Plan, project: Path, environment: str) -> None:
    assert plan.source is not None
    laid = read_plan_with_variable_defaults(plan.source, environment)
    expected = [
        strip_comments_and_anchors(each)
        for objects in manifests_by_file_name(laid).values()
        for each in objects
    ]
    assert by_key(kustomize(project / "overlays" / environment)) == by_key(expected)


@pytest.mark.parametrize(
    "overrides",
    [
        "[environments.other.beat]\nreplicas = 0",
        "[environments.other.beat]\nreplicas = 0\n[environments.other.deploy]\nnamespace = 'elsewhere'",
        "[environments.other.deploy.names]\nlow = 'slow'\nflower = '1st'",
        "[environments.other.flower]\nkeep_history = true",
    ],
    ids=["without-beat", "namespace", "renamed", "history"],
)
@pytest.mark.full
def test_overlay_can_remove_and_move_objects(plan: Plan, tmp_path: Path, overrides: str) -> None:
    assert plan.source is not None
    plan.source.write_text(f"{plan.source.read_text()}\n{overrides}\n")
    files = render(read_plan_with_variable_defaults(plan.source), "kubernetes")
    RenderedFolder(tmp_path / "k8s", "kubernetes").write(files)
    manifests = manifests_by_file_name(read_plan_with_variable_defaults(plan.source, "other"))
    expected = [strip_comments_and_anchors(each) for objects in manifests.values() for each in objects]
    assert by_key(kustomize(tmp_path / "k8s/overlays/other")) == by_key(expected)


def test_overlay_contains_only_its_changes(project: Path) -> None:
    assert "replicas" in (project / "overlays/production/celery-worker-high-deployment.yaml").read_text()
    assert (
        "/spec/replicas" not in (project / "overlays/staging/celery-worker-high-deployment.yaml").read_text()
    )


def test_pods_keep_the_restricted_standard(project: Path) -> None:
    """Source: kubernetes.io, "Pod Security Standards", restricted."""
    for name, pod in pods(kustomize(project / "base")):
        assert pod["securityContext"]["runAsNonRoot"] is True, name
        assert pod["securityContext"]["seccompProfile"] == {"type": "RuntimeDefault"}
        assert pod["automountServiceAccountToken"] is False
        for container in [*pod.get("initContainers", []), *pod["containers"]]:
            context = container["securityContext"]
            assert context["allowPrivilegeEscalation"] is False
            assert context["capabilities"] == {"drop": ["ALL"]}
            assert context["readOnlyRootFilesystem"] is True
        allowed = {"configMap", "emptyDir", "persistentVolumeClaim"}
        assert all(set(volume) - {"name"} <= allowed for volume in pod["volumes"])


def test_a_pod_may_take_twice_its_longest_task_to_stop(project: Path) -> None:
    grace = {name: pod["terminationGracePeriodSeconds"] for name, pod in pods(kustomize(project / "base"))}
    assert grace["celery-worker-high"] >= 2 * 30
    assert grace["assistant-low"] >= 2 * 3600


def test_liveness_never_asks_the_broker(project: Path) -> None:
    for name, pod in pods(kustomize(project / "base")):
        if name in ("celery-worker-high", "assistant-low"):
            [container] = pod["containers"]
            assert container["livenessProbe"]["exec"]["command"] == ["celeriac", "probe"]
            assert container["readinessProbe"]["exec"]["command"] == ["celeriac", "probe", "--ready"]
            assert container["lifecycle"]["preStop"]["exec"]["command"] == ["celeriac", "drain"]


def test_autoscaled_deployment_has_no_replica_count(project: Path) -> None:
    base = by_key(kustomize(project / "base"))
    assert "replicas" not in base["Deployment", "assistant-low"]["spec"]
    assert base["Deployment", "celery-worker-high"]["spec"]["replicas"] == 2


def test_changed_plan_triggers_a_rollout(plan: Plan) -> None:
    def checksum(given: Plan) -> str:
        text = render(given, "kubernetes")["base/celery-worker-high.yaml"]
        return next(line for line in text.splitlines() if "checksum/plan" in line)

    assert plan.source is not None
    before = checksum(plan)
    plan.source.write_text(plan.source.read_text().replace("concurrency = 4", "concurrency = 5"))
    assert checksum(read_plan_with_variable_defaults(plan.source)) != before


@pytest.mark.parametrize(
    ("key", "written"),
    [
        ("broker", 'broker = "sqlite:///.celeriac/broker.db"'),
        ("state", 'broker = "redis://r:6379/0"'),
        (
            "results",
            'broker = "redis://r:6379/0"\nstate = "postgresql://db/x"\nresults = "file:///tmp/results"',
        ),
    ],
)
def test_local_stores_are_rejected(tmp_path: Path, key: str, written: str) -> None:
    (tmp_path / "celeriac.toml").write_text(f'[celeriac]\n{written}\n[queues.a]\n[pools.p]\nqueues = ["a"]\n')
    with pytest.raises(DeployError, match=rf"\[celeriac\]\.{key} ") as refused:
        render(read_plan_with_variable_defaults(tmp_path / "celeriac.toml"), "kubernetes")
    assert refused.value.code == "DEPLOY-010"
