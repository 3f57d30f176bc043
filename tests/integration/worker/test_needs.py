"""Workers start only once the services that their tasks need are responding."""

import socket
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest

from servers.redis_server import free_port

pytestmark = pytest.mark.sampled(one_in=3)

PLAN = """\
[celeriac]
imports = ["shop_tasks"]
needs = [{needs}]
needs_within = "{within}"

[queues.default]
[pools.web]
queues = ["default"]
"""
TASKS = """\
from celery import shared_task


@shared_task(name="shop.add")
def add(one, other):
    return one + other
"""


@pytest.fixture
def shop(project):
    return lambda *needs, within="30s": project(
        plan=PLAN.format(needs=", ".join(f'"{url}"' for url in needs), within=within), tasks=TASKS
    )


@pytest.mark.full
def test_a_worker_waits_until_a_server_listens_and_another_is_healthy(shop):
    statuses = [503, 503, 200]

    class Health(BaseHTTPRequestHandler):
        def do_GET(self):
            self.send_response(statuses.pop(0) if len(statuses) > 1 else statuses[0])
            self.end_headers()

        def log_message(self, *_):
            pass

    port = free_port()
    with HTTPServer(("127.0.0.1", 0), Health) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        here = shop(
            f"mongodb://ada:secret@127.0.0.1:{port}/shop", f"http://127.0.0.1:{server.server_port}/health"
        )
        worker = here.start_celeriac("worker", "web")
        log = worker.wait_for_log("waiting up to 30s for")
        assert "Connection refused" in log
        assert "503" in log
        assert "secret" not in log
        assert "ready" not in worker.log
        with socket.create_server(("127.0.0.1", port)):
            worker.wait_for_log("ready")
        assert statuses == [200]
        server.shutdown()


@pytest.mark.parametrize("command", [("up",), ("worker", "web")], ids=" ".join)
def test_unresponsive_service_is_named_in_the_error(shop, command):
    port = free_port()
    with socket.create_server(("127.0.0.1", 0)) as there:
        done = shop(
            f"tcp://127.0.0.1:{there.getsockname()[1]}", f"tcp://127.0.0.1:{port}", "", within="1s"
        ).celeriac(*command)
    assert done.returncode == 1
    assert f"APP-043 required services are not responding: tcp://127.0.0.1:{port} (Connection refused)." in (
        done.stderr.replace("\n", " ")
    )
    assert str(there) not in done.stderr


@pytest.mark.parametrize(
    "url", ["tcp://cache", "mongodb+srv://shop.example", "redis://", "redis:6379", "http://a:b"]
)
def test_an_address_without_a_port_or_host_is_refused(shop, url):
    done = shop(url).celeriac("check")
    assert "PLAN-203" in done.stdout + done.stderr


def test_secret_url_is_identified_by_its_host_and_port(project):
    port = free_port()
    plan = PLAN.format(needs='"${CATALOG_URL}"', within="1s") + '[deploy]\nsecrets = ["CATALOG_URL"]\n'
    made = project(plan=plan, tasks=TASKS, environ={"CATALOG_URL": f"mongodb://127.0.0.1:{port}/hidden-name"})
    error = made.celeriac("worker", "web").stderr
    assert f"127.0.0.1:{port}" in error
    assert "hidden-name" not in error
