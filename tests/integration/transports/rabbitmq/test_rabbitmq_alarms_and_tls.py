"""A RabbitMQ whose disk alarm is active from the start, and whose certificate is for the name "localhost"."""

import shutil
import socket
import ssl
import subprocess
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from kombu import Connection
from kombu.exceptions import OperationalError

import celeriac
from celeriac.system.forks import ProcessLocal
from celeriac.transports.rabbitmq import transport
from celeriac.transports.rabbitmq.alarms import BlockedConnections
from celeriac.transports.settings import BrokerSettings
from servers.rabbitmq_server import STARTS_WITHIN_S, RabbitMQServer, running_rabbitmq
from servers.redis_server import free_port
from support.project import Project

PLAN = """\
[celeriac]
name = "alarmed"
broker = "${BROKER}"
[sending]
deadline = "4s"
[queues.default]
[pools.web]
queues = ["default"]
"""


class Server(NamedTuple):
    rabbitmq: RabbitMQServer
    tls_port: int
    certificate: Path


def wait_for_port(port: int) -> None:
    deadline = time.monotonic() + STARTS_WITHIN_S
    while True:
        with socket.socket() as probe:
            if probe.connect_ex(("127.0.0.1", port)) == 0:
                return
        assert time.monotonic() < deadline, f"nothing is listening on port {port}"
        time.sleep(0.05)


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    if shutil.which("openssl") is None:
        pytest.skip("openssl is not installed")
    folder, port = tmp_path_factory.mktemp("rabbitmq"), free_port()
    certificate, key = folder / "cert.pem", folder / "key.pem"
    subprocess.run(
        [
            *(
                "openssl",
                "req",
                "-x509",
                "-newkey",
                "rsa:2048",
                "-nodes",
                "-days",
                "1",
                "-subj",
                "/CN=localhost",
            ),
            *("-addext", "subjectAltName=DNS:localhost", "-keyout", key, "-out", certificate),
        ],
        check=True,
        capture_output=True,
    )
    settings = (
        f"listeners.ssl.1 = 127.0.0.1:{port}\n"
        "ssl_options.certfile = {folder}/cert.pem\n"
        "ssl_options.keyfile = {folder}/key.pem\n"
        "disk_free_limit.absolute = 1000000GB\n"
    )
    with running_rabbitmq(folder, settings=settings, files=[certificate, key]) as rabbitmq:
        # The TLS listener starts after the plain one.
        wait_for_port(port)
        yield Server(rabbitmq, port, certificate)


def connect(server: Server, host: str, **tls: Any) -> None:
    url = f"amqps://guest:guest@{host}:{server.tls_port}//"
    with BrokerSettings(url, celery={"broker_use_ssl": tls}).create_connection(30) as connection:
        connection.ensure_connection(max_retries=0)
        # A reconnection uses a clone, which must check the same name.
        with connection.clone() as clone:
            clone.ensure_connection(max_retries=0)


def test_trusted_certificate_for_another_name_is_rejected(
    server: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SSL_CERT_FILE", str(server.certificate))
    connect(server, "localhost")
    for tls in ({}, {"ca_certs": str(server.certificate)}, {"context": {"cafile": str(server.certificate)}}):
        with pytest.raises(OperationalError, match=r"BROKER-644.*mismatch"):
            connect(server, "127.0.0.1", **tls)


def test_expected_name_can_be_set_and_verification_can_be_disabled(server: Server) -> None:
    connect(server, "127.0.0.1", ca_certs=str(server.certificate), server_hostname="localhost")
    connect(server, "127.0.0.1", cert_reqs=ssl.CERT_NONE)


@pytest.mark.full
def test_publisher_writes_nothing_more_once_it_has_been_blocked(
    server: Server, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(transport, "ALARMS", ProcessLocal(BlockedConnections))
    monkeypatch.setenv("BROKER", server.rabbitmq.url)
    (tmp_path / "celeriac.toml").write_text(PLAN)
    with celeriac.create_app(tmp_path / "celeriac.toml") as app:
        with pytest.raises(OperationalError) as first:
            app.send_task("first", ignore_result=True)
        with pytest.raises(OperationalError, match="memory or disk alarm") as second:
            app.send_task("second", ignore_result=True)
    assert "may have" in str(first.value)
    assert "may have" not in str(second.value)


@pytest.mark.full
def test_worker_starts_consuming_over_tls_during_an_alarm(
    server: Server, project: Callable[..., Project], eventually: Callable[..., Any]
) -> None:
    environ = {
        "BROKER": f"amqps://guest:guest@localhost:{server.tls_port}//",
        "SSL_CERT_FILE": str(server.certificate),
    }
    worker = project(plan=PLAN, environ=environ).start_celeriac("worker", "web")
    worker.wait_for_log("ready.", within=90)
    worker.wait_for_log("blocking publishers")
    with Connection(server.rabbitmq.url) as connection:
        eventually(lambda: connection.default_channel.queue_declare("default", passive=True).consumer_count)
