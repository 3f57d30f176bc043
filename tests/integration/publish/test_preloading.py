"""`preload` leaves a web server's processes little to import, and nothing open to inherit."""

import sys

import pytest

from celeriac import create_app
from support.project import PLAN

pytestmark = pytest.mark.slow

WEB = """
import os, sys, threading
import psutil
import celeriac

@celeriac.task(name="shop.ship")
def ship():
    pass

connections = []
sys.addaudithook(lambda event, arguments: event.endswith(".connect") and connections.append(arguments))
descriptors = psutil.Process().num_fds()
celeriac.preload()
celeriac.preload(ship.app)
assert not connections, connections
assert psutil.Process().num_fds() == descriptors
assert threading.active_count() == 1, threading.enumerate()
assert not os.path.exists(".celeriac")

preloaded = set(sys.modules)
for _ in range(2):
    if not os.fork():
        ship.delay()
        imported = set(sys.modules) - preloaded
        assert len(imported) < 20, sorted(imported)
        sys.exit()
assert [os.wait()[1], os.wait()[1]] == [0, 0]
"""


@pytest.mark.full(except_for=["sqlite", "redis"])
def test_preloading_opens_nothing_and_each_forked_process_can_send(project, stores):
    urls = f'broker = "{stores["broker"]}"\nresults = "{stores["results"]}"\nimports'
    site = project(plan=PLAN.replace("imports", urls))
    web = site.run(sys.executable, "-c", WEB)
    assert web.returncode == 0, web.stderr

    app = create_app(site.folder / "celeriac.toml")
    with app.connection_for_read() as connection:
        queue = app.amqp.default_queue(connection.default_channel)
        task_ids = [message.headers["id"] for message in iter(lambda: queue.get(no_ack=True), None)]
    assert len(set(task_ids)) == len(task_ids) == 2
