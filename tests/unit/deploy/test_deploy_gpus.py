"""A pool's GPUs in the rendered files."""

import pytest
from ruamel.yaml import YAML

from celeriac.deploy.targets import read_plan_with_variable_defaults, render

PLAN = """\
[celeriac]
name = "shop"
broker = "redis://redis.example/0"
state = "postgresql://db.example/shop"
imports = ["tasks"]
[queues.default]
[pools.models]
queues = ["default"]
resources = { gpus = 2 }
[pools.web]
queues = ["default"]
"""


@pytest.fixture
def rendered(tmp_path):
    (tmp_path / "celeriac.toml").write_text(PLAN)
    plan = read_plan_with_variable_defaults(tmp_path / "celeriac.toml")
    return lambda target, name: next(text for path, text in render(plan, target).items() if name in str(path))


def test_compose_reserves_devices(rendered):
    services = YAML(typ="safe").load(rendered("compose", "compose.yaml"))["services"]
    reserved = [
        each["deploy"]["resources"] for each in services.values() if "resources" in each.get("deploy", {})
    ]
    assert reserved == [
        {"reservations": {"devices": [{"driver": "nvidia", "count": 2, "capabilities": ["gpu"]}]}}
    ]


def test_kubernetes_update_needs_no_spare_gpu(rendered):
    spec = next(YAML(typ="safe").load_all(rendered("kubernetes", "shop-models.yaml")))["spec"]
    assert spec["template"]["spec"]["containers"][0]["resources"] == {"limits": {"nvidia.com/gpu": 2}}
    assert spec["strategy"]["rollingUpdate"] == {"maxUnavailable": 1, "maxSurge": 0}


def test_systemd_hides_devices_only_from_other_pools(rendered):
    assert "PrivateDevices=no" in rendered("systemd", "models@.service")
    assert "PrivateDevices=yes" in rendered("systemd", "web@.service")
