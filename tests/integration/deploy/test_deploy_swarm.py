"""The rendered stack, as Docker's client reads it. `docker stack config` needs no engine."""

import os
import re
import subprocess

import pytest
from ruamel.yaml import YAML

from applications.example_renderings import DEPLOYED, render_example
from celeriac.deploy.targets import read_plan_with_variable_defaults, render
from celeriac.errors import DeployError
from support.programs import needed

PLAN = """
[celeriac]
name = "shop"
broker = "amqp://rabbitmq//"
results = "redis://redis/0"
state = "postgresql://postgres/shop"

[queues.default]

[pools.web]
queues = ["default"]
replicas = 3

[pools.models]
queues = ["default"]
resources = { gpus = 1 }

[console]
[metrics]
[flower]
keep_history = true

[deploy]
release = "python manage.py migrate"
web = { command = "gunicorn site_.wsgi", replicas = 2 }
shared = { data = "1GiB" }
writable = ["cache"]
optional = ["MODEL_URL"]
"""


@pytest.fixture
def render_stack(tmp_path):
    def render_plan(text=PLAN):
        (tmp_path / "celeriac.toml").write_text(text)
        return render(read_plan_with_variable_defaults(tmp_path / "celeriac.toml"), "swarm")["stack.yaml"]

    return render_plan


@pytest.fixture
def ask_docker(tmp_path):
    """Run `docker stack config`. Each required variable is set to its own name, except the one in `without`."""

    def ask(stack, without=""):
        (tmp_path / "stack.yaml").write_text(stack)
        variables = {name: name for name in re.findall(r"\$\{(\w+):\?", stack) if name != without}
        # The client must not contact the machine's own engine.
        variables |= {"DOCKER_HOST": f"unix://{tmp_path.parent}/none", "DOCKER_CONFIG": str(tmp_path)}
        command = [needed("docker"), "stack", "config", "--compose-file", tmp_path / "stack.yaml"]
        return subprocess.run(command, env=variables, capture_output=True, text=True, check=False)

    return ask


@pytest.fixture
def read_with_docker(ask_docker):
    def read(stack):
        done = ask_docker(stack)
        assert (done.returncode, done.stderr) == (0, "")
        return YAML(typ="safe").load(done.stdout)

    return read


@pytest.mark.parametrize("example", DEPLOYED)
def test_docker_accepts_each_example_with_the_services_of_compose(example, read_with_docker):
    stack = read_with_docker(render_example(example, "swarm")["stack.yaml"])
    compose = YAML(typ="safe").load(render_example(example, "compose")["compose.yaml"])
    assert stack["services"].keys() == compose["services"].keys() - {"release"}


def test_workers_of_the_cluster_are_replaced_one_at_a_time_and_rolled_back(read_with_docker):
    services = read_with_docker(render_example("cluster", "swarm")["stack.yaml"])["services"]
    updates = [each["deploy"]["update_config"] for name, each in services.items() if "worker" in name]
    expected = {"parallelism": 1, "delay": "10s", "order": "start-first", "failure_action": "rollback"}
    assert updates == [expected] * 6


def test_data_stays_on_one_node_or_is_shared_by_all(render_stack, read_with_docker):
    stack = read_with_docker(render_stack())
    pinned = {
        name: each["deploy"] for name, each in stack["services"].items() if "placement" in each["deploy"]
    }
    assert pinned.keys() == {"rabbitmq", "redis", "postgres", "flower"}
    for deploy in pinned.values():
        assert deploy["placement"]["constraints"] == ["node.hostname == DATA_NODE"]
        assert deploy["update_config"]["order"] == "stop-first"
    shared = stack["volumes"]["data"]["driver_opts"]
    assert shared == {"type": "nfs", "o": "addr=NFS_SERVER,nfsvers=4,rw", "device": ":NFS_PATH/data"}
    assert stack["volumes"]["cache"] == {}


def test_only_the_web_server_is_published(render_stack, read_with_docker):
    services = read_with_docker(render_stack())["services"]
    assert [name for name, each in services.items() if "ports" in each] == ["web-server"]
    assert services["web-server"]["deploy"]["replicas"] == 2


@pytest.mark.parametrize("name", ["DATA_NODE", "NFS_SERVER", "NFS_PATH", "POSTGRES_PASSWORD"])
def test_docker_refuses_the_stack_without_a_required_variable(name, render_stack, ask_docker):
    done = ask_docker(render_stack(), without=name)
    assert done.returncode != 0
    assert f"required variable {name} is missing" in done.stderr


@pytest.mark.parametrize(("status", "calls"), [(0, ["release", "worker web"]), (1, ["release"])])
def test_a_service_starts_only_after_the_release_command(status, calls, render_stack, tmp_path):
    command = YAML(typ="safe").load(render_stack())["services"]["web"]["command"]
    (tmp_path / "celeriac").write_text(f'#!/bin/sh\necho "$@"\nexit {status}\n')
    (tmp_path / "celeriac").chmod(0o755)
    done = subprocess.run(
        [word.replace("$$", "$") for word in command],
        env={"PATH": f"{tmp_path}:{os.defpath}"},
        capture_output=True,
        text=True,
        check=False,
    )
    assert (done.returncode, done.stdout.splitlines()) == (status, calls)


@pytest.mark.parametrize(
    ("plan", "code"),
    [
        (PLAN.replace('state = "postgresql://postgres/shop"', ""), "DEPLOY-010"),
        (PLAN + '[sending.spool]\npath = "cache/spool.db"', "DEPLOY-013"),
    ],
    ids=["records", "spool"],
)
def test_a_store_on_one_nodes_disk_is_refused(plan, code, render_stack):
    with pytest.raises(DeployError, match="node") as refused:
        render_stack(plan)
    assert refused.value.code == code
