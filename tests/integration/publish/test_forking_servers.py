"""Web servers and worker pools that fork after loading the application, with or without at-fork hooks."""

import sqlite3
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from urllib.request import urlopen

import pytest

from celeriac import create_app
from servers.redis_server import free_port
from support.project import PLAN
from support.waiting import eventually

PROCESSES, TASKS_PER_REQUEST = 3, 5
PATIENT_PLAN = PLAN + '[sending]\ndeadline = "2m"\n'
WEB = f"""
import os, pathlib, time
import celeriac, shop_tasks

app = celeriac.create_app()
shop_tasks.add.delay(0, 0).ready()
app.control.broadcast("ping")
print("application loaded")

def application(environ, start_response):
    # Every process handles one request, and all of them send at the same time.
    pathlib.Path(f"request-{{os.getpid()}}").touch()
    while len(list(pathlib.Path().glob("request-*"))) < {PROCESSES}:
        time.sleep(0.01)
    for number in range({TASKS_PER_REQUEST}):
        result = shop_tasks.add.apply_async((number, 1), expires=3600, priority=number % 2)
        app.backend.store_result(result.id, os.getpid(), "SUCCESS")
        assert result.get(timeout=60) == os.getpid()
        shop_tasks.add.delay(number, 2)
    app.control.broadcast("ping")
    start_response("200 OK", [("Content-Length", "0")])
    return []
"""


def uwsgi(address):
    launcher = "import pyuwsgi, sys; pyuwsgi.run(sys.argv[1:])"
    return "-c", launcher, "--master", f"--processes={PROCESSES}", f"--http-socket={address}", "--module=web"


def gunicorn(address):
    return "-m", "gunicorn", "--preload", f"--workers={PROCESSES}", f"--bind={address}", "--timeout=0", "web"


@pytest.mark.full(except_for=["gunicorn-redis", "uwsgi-sqlite"])
@pytest.mark.parametrize(
    ("server", "stores"),
    [
        (uwsgi, "redis"),
        (uwsgi, "sqlite"),
        (gunicorn, "redis"),
        pytest.param(uwsgi, "rabbitmq", marks=pytest.mark.full),
        pytest.param(gunicorn, "sqlite", marks=pytest.mark.full),
        pytest.param(gunicorn, "rabbitmq", marks=pytest.mark.full),
    ],
    indirect=["stores"],
)
def test_every_task_sent_by_a_forked_web_process_is_stored_once(project, stores, server):
    urls = f'broker = "{stores["broker"]}"\nresults = "{stores["results"]}"\nimports'
    site = project(plan=PATIENT_PLAN.replace("imports", urls))
    site.write("web.py", WEB)
    address = f"127.0.0.1:{free_port()}"
    web = site.start(sys.executable, *server(address))
    web.wait_for_log("application loaded")
    web.wait_for_log("Booting worker" if server is gunicorn else f"spawned uWSGI worker {PROCESSES}")

    def request(_):
        with urlopen(f"http://{address}/", timeout=90) as response:
            return response.status

    with ThreadPoolExecutor(PROCESSES) as threads:
        replies = []
        for count in range(1, PROCESSES + 1):
            replies.append(threads.submit(request, count))
            eventually(lambda count=count: len(list(site.folder.glob("request-*"))) == count)
        assert [reply.result() for reply in replies] == [200] * PROCESSES, web.log

    app = create_app(site.folder / "celeriac.toml")
    with app.connection_for_read() as connection:
        queue = app.amqp.default_queue(connection.default_channel)
        task_ids = [message.headers["id"] for message in iter(lambda: queue.get(no_ack=True), None)]
    assert len(set(task_ids)) == len(task_ids) == 1 + 2 * PROCESSES * TASKS_PER_REQUEST


GREEN_WEB = """
import celeriac, shop_tasks

app = celeriac.create_app()
shop_tasks.add.delay(0, 0)

def application(environ, start_response):
    print("request started")
    shop_tasks.add.delay(1, 1)
    start_response("200 OK", [("Content-Length", "0")])
    return []
"""


@pytest.mark.parametrize(
    "hook", ["pass", "import shop_tasks; shop_tasks.add.delay(0, 1)"], ids=["idle", "sends"]
)
def test_greenlets_of_a_preloaded_server_wait_for_a_locked_broker_together(project, hook):
    pytest.importorskip("gevent")
    site = project(plan=PATIENT_PLAN)
    site.write("web.py", GREEN_WEB)
    site.write("gunicorn.conf.py", f"def post_fork(a, b): {hook}\ndef post_worker_init(_): print('patched')")
    address = f"127.0.0.1:{free_port()}"
    web = site.start(sys.executable, *gunicorn(address), "--workers=1", "--worker-class=gevent")
    web.wait_for_log("patched")

    def request(_):
        with urlopen(f"http://{address}/", timeout=60) as response:
            return response.status

    with ThreadPoolExecutor(4) as threads:
        # The first round opens the connections and declares the queue.
        for started in (4, 8):
            with closing(sqlite3.connect(site.folder / ".celeriac/broker.db", timeout=60)) as other_writer:
                other_writer.execute("BEGIN IMMEDIATE")
                replies = threads.map(request, range(4))
                eventually(lambda started=started: web.log.count("request started") == started)
            assert list(replies) == [200] * 4, web.log
