"""Random programs have the same result and the same side effects on a worker as in plain Python.

A failure names its seed, and `applications.random_programs.generate` returns that program.
"""

import uuid
from collections import Counter
from contextlib import closing
from pathlib import Path

import pytest
from celery import Celery

import celeriac
from applications import random_programs as programs
from celeriac.flow import get_flow_control
from servers.sqs_server import REGION

pytestmark = pytest.mark.typical

PLAN = """\
[celeriac]
name = "shop"
imports = ["shop_tasks"]
broker = "{broker}"
results = "{results}"
coordination = "{coordination}"

[queues.default]

[pools.web]
queues = ["default"]
executor = "{executor}"
concurrency = 2
"""
SQS_OPTIONS = """
[celery.broker_transport_options]
region = "{region}"
queue_name_prefix = "t{prefix}-"
wait_time_seconds = 1
"""
BROKERS = ["sqlite", "redis", "postgres", "rabbitmq", "sqs"]


@pytest.fixture
def compare(request, project, stores):
    """Return a function that runs the programs of some seeds on a worker, and checks them."""
    plan = PLAN.format(**stores)
    if request.node.callspec.params["stores"] == "sqs":
        plan = PLAN.format(**stores | {"broker": request.getfixturevalue("sqs_server").url})
        plan += SQS_OPTIONS.format(region=REGION, prefix=uuid.uuid4().hex[:8])
    shop = project(plan=plan, tasks=Path(programs.__file__).read_text())
    (effects := shop.folder / "effects").mkdir()
    app = celeriac.adopt(Celery("shop", set_as_current=False), shop.folder / "celeriac.toml")

    def compare(seeds: range, depth: int) -> None:
        trees = {seed: programs.generate(seed, depth) for seed in seeds}
        results = {
            seed: app.send_task("programs.outcome", [tree, f"{seed}_"]) for seed, tree in trees.items()
        }
        for seed, tree in trees.items():
            plain = programs.Plain()
            expected = programs.complete(programs.outcome_of(programs.interpret(plain, tree, f"{seed}_")))
            assert results[seed].get(timeout=300) == expected, f"seed {seed}"
            happened = Counter({path.name: path.stat().st_size for path in effects.glob(f"{seed}_*")})
            assert happened == plain.effects, f"seed {seed}"

    with closing(app), closing(get_flow_control(app).context):
        shop.start_celeriac("worker", "web")
        yield compare


@pytest.mark.full(except_for=["redis"])
@pytest.mark.parametrize("stores", BROKERS, indirect=True)
def test_random_programs_match_plain_python(compare):
    compare(range(10), depth=3)


@pytest.mark.soak
@pytest.mark.parametrize("stores", BROKERS, indirect=True)
def test_many_deep_programs_match_plain_python(compare):
    # Programs that run together end together, so their number decides how long the first result takes.
    for start in range(100, 600, 10):
        compare(range(start, start + 10), depth=4)
