"""What `doctor` and `status` report about RabbitMQ's policies, permissions and unavailable queues."""

import uuid
from contextlib import closing

import pytest
from amqp import Channel
from amqp.exceptions import NotFound
from kombu import Connection
from kombu.transport.native_delayed_delivery import (
    calculate_routing_key,
    declare_native_delayed_delivery_exchanges_and_queues,
)

import celeriac
from celeriac.control import broker
from celeriac.doctor import run_rules, select_rules
from celeriac.errors import BrokerUnavailable
from celeriac.plan import Plan, Queue
from celeriac.runtime import System
from celeriac.transports.rabbitmq.driver import RabbitMQDriver
from celeriac.transports.settings import BrokerSettings

QUEUES = {"jobs": Queue(), "thumbs": Queue()}
NODE_DOWN = "NOT_FOUND - home node 'rabbit@two' of durable queue 'jobs' in vhost '/' is down or inaccessible"


@pytest.fixture
def url(rabbitmq_server):
    return rabbitmq_server.new_vhost()


def findings(plan, rule):
    examination = run_rules(
        System(plan, lambda: celeriac.create_app(plan)), rules=select_rules([rule]), within_s=60
    )
    assert examination.unjudged == ()
    return examination.findings


def declare(url, *queues):
    with Connection(url) as connection:
        for queue in queues:
            connection.default_channel.queue_declare(queue, durable=True, auto_delete=False)


@pytest.mark.parametrize(("expires_s", "level"), [(600, "trouble"), (28 * 86_400, "advice")])
def test_doctor_reports_an_expiry_policy(rabbitmq_server, url, tmp_path, eventually, expires_s, level):
    policy = {
        "pattern": "delayed_3$|other",
        "definition": {"expires": expires_s * 1000},
        "apply-to": "queues",
    }
    rabbitmq_server.ask("PUT", f"policies/{url.rpartition('/')[2]}/tidy", policy)
    declare(url, "jobs", "other", "celery_delayed_3")
    plan = Plan(broker=url, broker_api=rabbitmq_server.api, queues=QUEUES, folder=tmp_path)

    def reported():
        return run_rules(System(plan, celeriac.create_app), rules=select_rules(["queue-expires"])).findings

    (finding,) = eventually(reported, every=0.2)
    assert (finding.at, finding.level) == ("policy tidy", level)
    assert finding.message.endswith("without use: celery_delayed_3")


@pytest.mark.parametrize(
    ("patterns", "refused"),
    [
        ({}, []),
        ({"configure": r"^celery_delayed_(\d+|for_.*)$"}, ["celery_delayed_delivery"]),
        ({"write": r"^celery_delayed_(\d+|delivery|for_jobs)$"}, ["celery_delayed_for_thumbs"]),
        ({"read": "delivery|for_"}, ["celery_delayed_0, celery_delayed_27"]),
    ],
)
def test_doctor_reports_missing_delay_permissions_and_creates_nothing(
    rabbitmq_server, url, tmp_path, patterns, refused
):
    virtual_host, user = url.rpartition("/")[2], uuid.uuid4().hex
    rabbitmq_server.ask("PUT", f"users/{user}", {"password": "secret", "tags": ""})
    permissions = dict.fromkeys(("configure", "write", "read"), ".*") | patterns
    rabbitmq_server.ask("PUT", f"permissions/{virtual_host}/{user}", permissions)
    declare(url, "celery_delayed_0")
    plan = Plan(broker=url.replace("guest:guest", f"{user}:secret"), queues=QUEUES, folder=tmp_path)

    assert [finding.facts["refused"] for finding in findings(plan, "delays-refused")] == refused
    queues = rabbitmq_server.ask("GET", f"queues/{virtual_host}")
    assert [queue["name"] for queue in queues] == ["celery_delayed_0"]


@pytest.mark.parametrize(
    "error", [TimeoutError(), NotFound(NODE_DOWN, reply_code=404)], ids=["silent", "refused"]
)
def test_status_shows_the_other_queues_while_one_is_unavailable(url, tmp_path, monkeypatch, error):
    declare(url, "thumbs")
    send_method = Channel.send_method

    def fail_for_jobs(channel, method, signature=None, arguments=(), *more, **options):
        if "jobs" in (arguments or ()):
            raise error
        return send_method(channel, method, signature, arguments, *more, **options)

    monkeypatch.setattr(Channel, "send_method", fail_for_jobs)
    plan = Plan(broker=url, queues=QUEUES, folder=tmp_path)

    overview = broker.read_overview_of_available_queues(System(plan))
    assert [(queue.name, queue.ready) for queue in overview.queues] == [("thumbs", 0), ("celeriac.dead", 0)]
    assert [gap.error.code for gap in overview.census.gaps] == ["BROKER-649"]
    assert 'queue "jobs" does not respond' in overview.queues[0].unseen[0]
    # Autoscalers and metrics must not mistake the queue for an empty one.
    with (
        closing(RabbitMQDriver().open_admin(BrokerSettings.from_plan(plan))) as admin,
        pytest.raises(BrokerUnavailable),
    ):
        admin.queues()


@pytest.mark.full
def test_recorder_keeps_delay_queues_alive_without_workers(project, rabbitmq_server, url, eventually):
    virtual_host = url.rpartition("/")[2]
    with Connection(url) as connection:
        declare_native_delayed_delivery_exchanges_and_queues(connection, "quorum")
        producer = connection.Producer()
        producer.publish({}, exchange="celery_delayed_27", routing_key=calculate_routing_key(2**20, "jobs"))
        eventually(lambda: connection.default_channel.queue_declare("celery_delayed_20", passive=True)[1])
    project(plan=f'[celeriac]\nbroker = "{url}"\n[queues.jobs]\n').start_celeriac("recorder")

    def queues():
        return [queue["name"] for queue in rabbitmq_server.ask("GET", f"queues/{virtual_host}")]

    eventually(lambda: "celery_delayed_for_jobs" in queues(), within=60, every=0.5)
    policy = {"pattern": "^celery_delayed_", "definition": {"expires": 25_000}, "apply-to": "queues"}
    rabbitmq_server.ask("PUT", f"policies/{virtual_host}/tidy", policy)
    eventually(lambda: "celery_delayed_27" not in queues(), within=90, every=1)
    with Connection(url) as connection:
        eventually(
            lambda: connection.default_channel.queue_declare("celery_delayed_20", passive=True)[1] == 1
        )
