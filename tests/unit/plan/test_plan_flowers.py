"""What a plan says of Flower."""

import pytest

from celeriac.errors import PlanError
from celeriac.plan import Flower, Plan, Pool, Queue, check, list_plan_processes, read_plan
from celeriac.plan.tables.observing import Metrics
from celeriac.plan.topology import parse_host_and_port

BASE = {"queues": {"default": Queue()}, "pools": {"web": Pool(queues=("default",))}}


def codes(**parts) -> list[str]:
    return [problem.code for problem in check(Plan(**{**BASE, **parts}))]


def written(tmp_path, flower: str, **environ: str) -> Plan:
    path = tmp_path / "celeriac.toml"
    path.write_text(f'[queues.default]\n[pools.web]\nqueues = ["default"]\n[flower]\n{flower}\n')
    return read_plan(path, environ=environ)


def test_each_flower_is_a_process_of_its_own():
    plan = Plan(**BASE, flower=Flower(), flowers={"heavy": Flower(address="127.0.0.1:5001", pools=("web",))})
    lines = {it.name: it.argv for it in list_plan_processes(plan) if it.kind == "flower"}
    assert lines == {
        "flower": ("celeriac", "flower"),
        "flower-heavy": ("celeriac", "flower", "heavy"),
    }
    assert not check(plan)


def test_secret_must_come_from_a_variable(tmp_path):
    plan = written(tmp_path, 'auth = "${FLOWER_BASIC_AUTH:-}"', FLOWER_BASIC_AUTH="ada:secret")
    assert plan.flower.auth == "ada:secret"
    with pytest.raises(PlanError) as refused:
        written(tmp_path, 'auth = "ada:hush"')
    assert [problem.code for problem in refused.value.problems] == ["PLAN-075"]
    assert "hush" not in str(refused.value)


@pytest.mark.parametrize(
    ("flower", "code"),
    [
        (Flower(address="5555"), "PLAN-076"),
        (Flower(address="127.0.0.1:70000"), "PLAN-076"),
        (Flower(pools=("wbe",)), "PLAN-077"),
        (Flower(broker_api="http://h:15672/api/"), "PLAN-078"),
        (Flower(address="0.0.0.0:5555"), "PLAN-079"),
        (Flower(address="127.0.0.1:9540"), "PLAN-080"),
        (Flower(url_prefix="a b"), "PLAN-081"),
        (Flower(auth="nobody"), "PLAN-082"),
    ],
)
def test_invalid_flower_setting_is_reported(flower, code):
    assert codes(flower=flower, metrics=Metrics(address="127.0.0.1:9540")) == [code]


def test_management_api_requires_rabbitmq():
    assert codes(broker_api="http://h:15672") == ["PLAN-078"]
    assert codes(broker_api="http://h:15672", broker="amqp://h//") == []


def test_auth_error_does_not_reveal_the_password():
    (problem,) = check(Plan(**BASE, flower=Flower(auth="hush")))
    assert "hush" not in str(problem)


def test_public_flower_with_a_password_is_accepted():
    assert codes(flower=Flower(address="0.0.0.0:5555", auth="ada:secret")) == []


def test_two_flowers_do_not_share_an_address_and_have_names():
    assert codes(flower=Flower(), flowers={"heavy": Flower()}) == ["PLAN-080"]
    assert codes(flowers={"a b": Flower()}) == ["PLAN-083"]


@pytest.mark.parametrize(
    ("address", "parts"),
    [
        ("127.0.0.1:5555", ("127.0.0.1", 5555)),
        ("[::1]:80", ("::1", 80)),
        ("flower.internal:5555", ("flower.internal", 5555)),
        ("127.0.0.1", None),
        ("127.0.0.1:0", None),
        (":5555", None),
    ],
)
def test_an_address_is_a_host_and_a_port(address, parts):
    assert parse_host_and_port(address) == parts
