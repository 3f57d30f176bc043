"""`doctor` and starting workers report the RabbitMQ policies that discard tasks."""

import pytest
from kombu import Connection

import celeriac
from celeriac.doctor import run_rules, select_rules
from celeriac.plan import Plan, Queue
from celeriac.runtime import System
from celeriac.transports.rabbitmq.clock import read_server_time

QUEUES = {"jobs": Queue(), "old": Queue(type="classic"), "bounded": Queue(max_length=5)}
TASK_QUEUES, LETTERS, LEVEL, EXIT = "^(jobs|old|bounded)$", r"^celeriac\.dead$", "_delayed_3$", "_for_jobs$"


class VirtualHost:
    def __init__(self, server, folder):
        self.server, self.url = server, server.new_vhost()
        self.name = self.url.rpartition("/")[2]
        self.plan = Plan(broker=self.url, broker_api=server.api, queues=QUEUES, folder=folder)

    def set_policy(self, name, pattern, definition, kind="policies", **more):
        policy = {"pattern": pattern, "definition": definition, "apply-to": "queues", **more}
        self.server.ask("PUT", f"{kind}/{self.name}/{name}", policy)

    def declare(self, queue, arguments):
        with Connection(self.url) as connection:
            connection.default_channel.queue_declare(
                queue, durable=True, auto_delete=False, arguments=arguments
            )

    def findings(self):
        examination = run_rules(
            System(self.plan, celeriac.create_app), rules=select_rules(["policy-discards"]), within_s=60
        )
        assert examination.unjudged == ()
        return {
            (finding.at, finding.facts["key"], finding.level, finding.message.rpartition(": ")[2])
            for finding in examination.findings
        }


@pytest.fixture
def host(rabbitmq_server, tmp_path):
    return VirtualHost(rabbitmq_server, tmp_path)


def test_doctor_reports_each_harmful_key_before_the_queues_exist(host):
    cases = [
        (TASK_QUEUES, {"max-length": 20}, "max-length", "trouble", "jobs and old"),
        (TASK_QUEUES, {"max-length-bytes": 9, "overflow": "reject-publish-dlx"}, "max-length-bytes", "trouble", "jobs"),
        (TASK_QUEUES, {"message-ttl": 0}, "message-ttl", "trouble", "jobs, old and bounded"),
        (TASK_QUEUES, {"delivery-limit": 10}, "delivery-limit", "trouble", "jobs"),
        (LETTERS, {"delivery-limit": 50}, "delivery-limit", "trouble", "celeriac.dead"),
        (LETTERS, {"message-ttl": 1000}, "message-ttl", "trouble", "celeriac.dead"),
        (EXIT, {"overflow": "drop-head"}, "overflow", "trouble", "celery_delayed_for_jobs"),
        (f"{LEVEL}|{EXIT}", {"dead-letter-routing-key": "x"}, "dead-letter-routing-key", "trouble", "celery_delayed_3"),
        (f"{LEVEL}|{EXIT}", {"message-ttl": 1000}, "message-ttl", "advice", "celery_delayed_3"),
        (LEVEL, {"max-length": 20}, "max-length", "advice", "celery_delayed_3"),
    ]  # fmt: skip
    for pattern, definition, *finding in cases:
        host.set_policy("limits", pattern, definition)
        assert host.findings() == {("policy limits", *finding)}, definition


def test_doctor_accepts_policies_that_keep_tasks(host):
    for pattern, definition, more in [
        (TASK_QUEUES, {"max-length": 20, "overflow": "reject-publish"}, {}),
        (TASK_QUEUES, {"delivery-limit": 20}, {}),
        ("^other$", {"message-ttl": 1}, {}),
        (".*", {"message-ttl": 1}, {"apply-to": "exchanges"}),
    ]:
        host.set_policy("limits", pattern, definition, **more)
        assert host.findings() == set(), definition


def test_only_the_effective_policies_are_reported(host):
    host.set_policy("general", TASK_QUEUES, {"message-ttl": 5000})
    host.set_policy("special", "^jobs$", {"max-length": 10}, priority=1)
    host.set_policy("cap", "^(jobs|old)$", {"max-length": 99, "message-ttl": 10}, kind="operator-policies")

    assert host.findings() == {
        ("policy general", "message-ttl", "trouble", "bounded"),
        ("policy special", "max-length", "trouble", "jobs"),
        ("operator policy cap", "max-length", "trouble", "old"),
        ("operator policy cap", "message-ttl", "trouble", "jobs and old"),
    }


def test_existing_queue_is_judged_by_its_own_type_and_arguments(host):
    host.declare("bounded", {"x-queue-type": "quorum", "x-max-length": 5, "x-overflow": "reject-publish"})
    host.set_policy("drop", TASK_QUEUES, {"overflow": "drop-head"})

    assert host.findings() == {("policy drop", "overflow", "trouble", "bounded")}


def test_doctor_reports_delayed_retries(host):
    if tuple(map(int, host.server.ask("GET", "overview")["rabbitmq_version"].split(".")[:2])) < (4, 3):
        pytest.skip("this RabbitMQ has no delayed retries")
    host.set_policy("later", "^jobs$", {"delayed-retry-type": "returned", "delayed-retry-min": 1000})

    assert host.findings() == {("policy later", "delayed-retry-type", "advice", "jobs")}


PLAN = """\
[celeriac]
broker = "${BROKER}"
broker_api = "${API:-}"
[queues.jobs]
[queues.other]
[pools.other]
queues = ["other"]
[pools.web]
queues = ["jobs"]
executor = "solo"
"""


def test_starting_worker_warns_of_lossy_policies(host, project):
    host.set_policy("limits", ".*", {"max-length": 20})
    host.set_policy("cap", "_for_", {"overflow": "drop-head"}, priority=1)
    shop = project(plan=PLAN, environ={"BROKER": host.url, "API": host.server.api})

    log = shop.start_celeriac("worker", "web").wait_for_log("ready.")

    assert (
        "policy limits sets max-length = 20, so RabbitMQ discards the oldest tasks of a full queue: jobs;"
        in log
    )
    assert "the oldest dead letters of a full queue: celeriac.dead;" in log
    assert "whose next queue is full or unavailable: celery_delayed_for_jobs;" in log
    assert log.count(" sets ") == 3


@pytest.mark.full
@pytest.mark.parametrize(
    ("password", "said"), [(None, "are not checked"), ("wrong", "cannot read RabbitMQ's policies")]
)
def test_worker_says_that_it_could_not_check_the_policies(host, project, password, said):
    api = host.server.api.replace(":guest@", f":{password}@") if password else ""
    shop = project(plan=PLAN, environ={"BROKER": host.url, "API": api})

    assert said in shop.start_celeriac("worker", "web").wait_for_log("ready.")


def test_clock_is_read_through_a_replicated_queue_beside_that_of_older_workers(host):
    host.declare("celeriac.started.clock", {"x-queue-type": "classic"})

    with Connection(host.url) as connection:
        server_time = read_server_time(connection)

    assert server_time.seconds + server_time.resolution_s >= server_time.asked_at
    assert host.server.ask("GET", f"queues/{host.name}/celeriac.started.time")["type"] == "quorum"
