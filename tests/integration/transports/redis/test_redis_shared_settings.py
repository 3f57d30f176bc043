"""Results and coordination connect to the broker's server with the broker's settings."""

import shutil
import ssl
import subprocess
from contextlib import closing
from datetime import timedelta

import pytest
from redis import Connection, CredentialProvider, Redis

from celeriac import Plan, create_app
from celeriac.connections.redis import options_inherited_from_broker
from celeriac.coordination import open_coordination, tables_exist
from celeriac.errors import BrokerError, CoordinationError, PlanError
from faults.redis_faults import FaultyRedis, Proxy
from servers.redis_server import free_port
from support.waiting import eventually


class Token(CredentialProvider):
    def get_credentials(self):
        return "default", "secret"


@pytest.fixture
def protected(tmp_path):
    server = FaultyRedis(tmp_path)
    with Redis(port=server.port) as client:
        client.config_set("requirepass", "secret")
    yield server
    server.kill()


def use_all_stores(plan, **settings):
    app = create_app(plan, **settings)
    result = app.send_task("shop.add")
    app.backend.store_result(result.id, 5, "SUCCESS")
    assert result.get(timeout=60) == 5
    with closing(open_coordination(plan.coordination, plan.folder)) as store:
        assert store.acquire(result.id, "me", timedelta(seconds=5))
    return app


@pytest.mark.parametrize("stores", ["default", "same URL", "other database"])
def test_credential_provider_of_the_broker(protected, tmp_path, stores):
    broker = f"{protected.url}?credential_provider={__name__}:Token"
    url = {"same URL": broker, "other database": protected.url.removesuffix("0") + "1"}.get(stores)
    urls = {"results": url, "coordination": url} if url else {}
    use_all_stores(Plan(broker=broker, folder=tmp_path, **urls))


def test_password_set_in_application_code(protected, tmp_path):
    use_all_stores(Plan(broker=protected.url, folder=tmp_path), broker_password="secret")


def test_store_on_another_server_inherits_nothing():
    settings = {
        "broker_url": "redis://a/0",
        "broker_password": "secret",
        "broker_use_ssl": {"ssl_cert_reqs": ssl.CERT_NONE},
    }
    assert options_inherited_from_broker("redis://a:6379/1", settings)["password"] == "secret"
    assert "password" not in options_inherited_from_broker("redis://:own@a/1", settings)
    assert (
        options_inherited_from_broker("redis://b/0", settings)
        == options_inherited_from_broker("redis://a:6380/0", settings)
        == {}
    )


def test_unknown_credential_provider_is_a_coded_error():
    with pytest.raises(CoordinationError, match=r"COORD-002.*nowhere\.Token"):
        open_coordination("redis://127.0.0.1/0?credential_provider=nowhere.Token")


def test_looking_for_an_unreachable_sql_store_is_a_coded_error():
    with pytest.raises(CoordinationError, match="COORD-006"):
        tables_exist(f"postgresql://shop@127.0.0.1:{free_port()}/shop")


def test_address_remap_set_in_application_code(redis_cluster, tmp_path, monkeypatch):
    proxies = {node.port: Proxy(node.port) for node in redis_cluster.nodes}
    remap = {f"127.0.0.1:{port}": f"127.0.0.1:{proxy.port}" for port, proxy in proxies.items()}
    dialled = set()
    monkeypatch.setattr(
        "redis.Connection._connect",
        lambda self, connect=Connection._connect: dialled.add(self.port) or connect(self),
    )
    try:
        broker = f"redis+cluster://{next(iter(remap.values()))}/remapped"
        use_all_stores(
            Plan(broker=broker, folder=tmp_path), broker_transport_options={"address_remap": remap}
        )
    finally:
        for proxy in proxies.values():
            proxy.close()
    assert dialled
    assert dialled.isdisjoint(proxies)


def test_failover_list_whose_first_server_is_down(protected, tmp_path):
    url = ";".join(f"redis://:secret@127.0.0.1:{port}/0" for port in (free_port(), protected.port))
    app = use_all_stores(Plan(broker=url, coordination=url, folder=tmp_path))
    assert "secret" not in app.backend.as_uri()


@pytest.mark.full
@pytest.mark.parametrize("executor", ["threads", pytest.param("processes", marks=pytest.mark.full)])
def test_running_worker_follows_a_failover_list(project, redis_server, executor):
    redis_server.flush()
    with closing(Proxy(redis_server.port)) as proxy:
        plan = f"""
[celeriac]
imports = ["shop_tasks"]
broker = "{proxy.url};{redis_server.database(0)}"
[celery]
broker_transport_options = {{ lease = 4 }}
[queues.default]
[pools.web]
queues = ["default"]
executor = "{executor}"
concurrency = 1
"""
        tasks = "from celery import shared_task\n@shared_task\ndef answer():\n    return 42\n"
        shop = project(plan=plan, tasks=tasks)
        worker = shop.start_celeriac("worker", "web")
        worker.wait_for_log("ready")
        proxy.refuse()
        done = shop.celeriac("send", "shop_tasks.answer", "--wait", "60")
        assert "42" in done.stdout.split(), done.stdout + done.stderr + worker.log


def test_sentinel_master_name_of_the_broker(redis_server, tmp_path):
    port, config = free_port(), tmp_path / "sentinel.conf"
    config.write_text(f"port {port}\nbind 127.0.0.1\nsentinel monitor shop 127.0.0.1 {redis_server.port} 2\n")
    url = f"sentinel://127.0.0.1:{free_port()}/2;sentinel://127.0.0.1:{port}/2"
    command = [shutil.which("redis-server"), config, "--sentinel"]
    with subprocess.Popen(command, cwd=tmp_path, stdout=subprocess.DEVNULL) as sentinel:  # noqa: A001
        try:
            eventually(lambda: subprocess.call([shutil.which("redis-cli"), "-p", str(port), "ping"]) == 0)
            plan = Plan(broker=url, coordination=url, folder=tmp_path)
            use_all_stores(plan, broker_transport_options={"master_name": "shop"})
        finally:
            sentinel.kill()


def test_key_prefix_of_every_store(protected, tmp_path):
    with Redis(port=protected.port, password="secret") as client:
        client.execute_command("ACL", "SETUSER", "shop", "on", ">shop", "~shop:*", "&*", "+@all")
    url, prefix = protected.url.replace("://", "://shop:shop@"), {"global_keyprefix": "shop:"}
    plan = Plan(broker=url, coordination=f"{url}?global_keyprefix=shop:", folder=tmp_path)
    use_all_stores(plan, broker_transport_options=prefix, result_backend_transport_options=prefix)


def test_sentinel_broker_without_a_master_name_is_a_coded_error(tmp_path):
    app = create_app(Plan(broker=f"sentinel://127.0.0.1:{free_port()}/0", folder=tmp_path))
    with app.connection_for_write() as connection, pytest.raises(BrokerError, match="BROKER-648"):
        connection.channel()


@pytest.mark.parametrize(
    "urls",
    [
        {"broker": "redis://host/zero"},
        {"broker": "redis://host/0;redis://other/0?socket_timeout=1"},
        {"results": "redis://host/zero"},
    ],
)
def test_redis_url_that_clients_cannot_parse_is_rejected_by_the_plan(tmp_path, urls):
    with pytest.raises(PlanError, match="PLAN-251"):
        create_app(Plan(folder=tmp_path, **urls))
