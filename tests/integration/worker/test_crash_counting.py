"""With default settings, only a task that kills its worker becomes poison."""

import re
import signal
from contextlib import closing

import pytest
from celery import chord

from applications.crash_shop import CrashShop, broker_url, kill_whole_worker, named_call, run_ids_key_of
from celeriac.transports.registry import driver_of
from celeriac.worker.run_ids import RunKind
from faults.network_proxy import NetworkLink
from faults.redis_faults import Proxy
from support.waiting import eventually

pytestmark = pytest.mark.timeout(600)


@pytest.mark.full(except_for=["sqlite-processes"])
@pytest.mark.parametrize("executor", ["processes", "prefork", "threads", "gevent", "asyncio"])
@pytest.mark.parametrize("broker", ["sqlite", "redis", "postgres", "rabbitmq"])
def test_neighbours_of_a_task_that_kills_the_worker_succeed(project, request, broker, executor):
    shop = CrashShop(project, broker_url(broker, request), pool=f'executor = "{executor}"')
    healthy = [shop.send("work", f"healthy-{number}", seconds=2) for number in range(3)]
    body = chord(
        [shop.app.signature("killer", ("killer", 1), task_id="killer")], shop.app.signature("work")
    )()
    shop.keep_a_worker_until(lambda: body.ready() and all(result.ready() for result in healthy))
    assert eventually(shop.dead_letters) == {"killer": "poison"}
    assert [result.state for result in healthy] == ["SUCCESS"] * 3
    assert (shop.app.AsyncResult("killer").state, body.state) == ("FAILURE", "FAILURE")
    assert shop.count("started")["killer"] == 5


@pytest.mark.full(except_for=["prefork"])
@pytest.mark.parametrize("executor", ["processes", "prefork", "threads"])
def test_task_that_kills_the_worker_at_once_is_caught(project, executor):
    shop = CrashShop(project, "sqlite:///broker.db", pool=f'executor = "{executor}"')
    shop.send("killer", "killer")
    shop.keep_a_worker_until(shop.dead_letters)
    assert (shop.dead_letters(), shop.count("started")) == ({"killer": "poison"}, {"killer": 5})


@pytest.mark.full
@pytest.mark.parametrize("executor", ["processes", "prefork", "threads"])
@pytest.mark.parametrize("broker", ["sqlite", "redis", "postgres", "rabbitmq"])
def test_nothing_starts_beside_a_last_attempt(project, request, broker, executor):
    shop = CrashShop(project, broker_url(broker, request), 2, f'executor = "{executor}"')
    unlucky = shop.send("work", "unlucky", gate="open")
    for run in range(1, 5):
        worker = shop.start_worker()
        eventually(lambda run=run: shop.count("started")["unlucky"] == run, within=120)
        if run < 4:
            kill_whole_worker(worker)
    later = shop.send("work", "later")
    with pytest.raises(AssertionError):
        eventually(later.ready, within=2)
    other = shop.start_worker(2)
    assert later.get(120) == "later"
    other.stop()
    shop.project.write("open", "")
    assert [unlucky.get(60), shop.send("work", "afterwards").get(60)] == ["unlucky", "afterwards"]


@pytest.mark.full
@pytest.mark.parametrize("executor", ["processes", "prefork", "threads", "gevent", "eventlet"])
@pytest.mark.parametrize("broker", ["sqlite", "redis", "postgres", "rabbitmq"])
def test_deploys_never_make_a_long_task_a_suspect(project, request, broker, executor):
    shop = CrashShop(project, broker_url(broker, request), 2, f'executor = "{executor}"\ngrace = "1s"')
    result = shop.send("work", "long", gate="open")
    for run in range(1, 5):
        worker = shop.start_worker()
        eventually(lambda run=run: shop.count("started")["long"] == run, within=120)
        worker.signal(signal.SIGTERM)
        if executor == "threads":
            eventually(lambda: not any(run_id[0] == RunKind.SHARED for run_id in shop.run_ids("long")))
            kill_whole_worker(worker)
        else:
            worker.wait_for_log("the stop timeout of 1s is over")
            worker.wait()
            assert shop.count("left")["long"] == run
    shop.project.write("open", "")
    worker = shop.start_worker()
    assert result.get(120) == "long"
    assert "may have killed" not in worker.log
    assert shop.dead_letters() == {}


@pytest.mark.full
@pytest.mark.parametrize("first_run", ["running", "ended"])
@pytest.mark.parametrize("queue_type", ["quorum", "classic"])
def test_task_that_returns_to_a_disconnected_worker_gets_its_result(
    project, rabbitmq_server, queue_type, first_run
):
    url = rabbitmq_server.new_vhost()
    shop = CrashShop(project, url, 2, "mingle = false", f'type = "{queue_type}"')
    plan = (shop.project.folder / "celeriac.toml").read_text()
    shop.project.write("celeriac.toml", plan.replace(url, "${BROKER}"))
    with NetworkLink(url) as link:
        shop.project.environ["BROKER"] = link.url
        first = shop.start_worker()
        first.wait_for_log("ready.")
        result = shop.send("work", "long", gate="open")
        eventually(lambda: shop.count("started"))
        link.refuse()
        shop.project.environ["BROKER"] = url
        # The second of these runs takes over the task's result.
        for runs in (2, 3):
            other = shop.start_worker(runs)
            eventually(lambda runs=runs: shop.count("started")["long"] == runs)
            kill_whole_worker(other)
        if first_run == "ended":
            shop.project.write("open", "")
            first.wait_for_log("a later delivery has taken over")
        link.heal()
        eventually(lambda: shop.count("started")["long"] == 4)
        shop.project.write("open", "")
        assert result.get(60) == "long"


@pytest.mark.full
@pytest.mark.parametrize("queue_type", ["quorum", "classic"])
def test_redelivered_task_keeps_running_while_its_only_worker_reconnects(
    project, rabbitmq_server, queue_type
):
    with closing(Proxy(rabbitmq_server.port)) as proxy:
        url = rabbitmq_server.new_vhost().replace(f":{rabbitmq_server.port}", f":{proxy.port}")
        shop = CrashShop(project, url, 2, "mingle = false", f'type = "{queue_type}"')
        result = shop.send("work", "long", gate="open")
        first = shop.start_worker()
        eventually(lambda: shop.count("started"))
        kill_whole_worker(first)
        shop.start_worker()
        eventually(lambda: shop.count("started")["long"] == 2)
        for cut in ("first", "second"):
            proxy.cut()
            # The redelivery comes before this task.
            assert shop.send("work", cut).get(60) == cut
        shop.project.write("open", "")
        assert result.get(60) == "long"
    assert shop.count("started")["long"] == 2


@pytest.mark.full
@pytest.mark.parametrize("executor", ["processes", "prefork", "threads"])
def test_redelivery_stores_its_result_although_the_run_ids_are_gone(project, rabbitmq_server, executor):
    shop = CrashShop(project, rabbitmq_server.new_vhost(), 1, f'executor = "{executor}"\nmingle = false')
    result = shop.send("work", "long", gate="open")
    for runs in (1, 2, 3):
        worker = shop.start_worker()
        eventually(lambda runs=runs: shop.count("started")["long"] == runs and (runs == 1 or result.info))
        kill_whole_worker(worker)
    with shop.app.connection_for_write() as connection:
        driver_of(connection).run_id_store(connection).clear("default", run_ids_key_of("long"))
    shop.project.write("open", "")
    shop.start_worker()
    assert result.get(60) == "long"


@pytest.mark.full
@pytest.mark.parametrize("executor", ["processes", "prefork", "threads", "gevent"])
def test_chord_ends_although_a_redelivery_finds_no_run_ids_and_no_result_backend(
    project, rabbitmq_server, redis_server, executor
):
    redis_server.flush()
    with NetworkLink(redis_server.url) as link:
        pool = f'executor = "{executor}"\nmingle = false'
        shop = CrashShop(project, rabbitmq_server.new_vhost(), 1, pool, results=redis_server.url)
        plan = (shop.project.folder / "celeriac.toml").read_text()
        shop.project.write("celeriac.toml", plan.replace(redis_server.url, link.url))
        part = shop.app.signature(
            "work", ("long",), {"gate": "open"}, task_id="long", headers=named_call("long")
        )
        result = chord([part])(shop.app.signature("work", ("body",), immutable=True))
        for runs in (1, 2, 3):
            worker = shop.start_worker()
            eventually(lambda runs=runs: shop.count("started")["long"] == runs)
            eventually(lambda runs=runs: runs == 1 or shop.app.AsyncResult("long").info)
            kill_whole_worker(worker)
        with shop.app.connection_for_write() as connection:
            driver_of(connection).run_id_store(connection).clear("default", run_ids_key_of("long"))
        link.refuse()
        shop.start_worker().wait_for_log("results cannot be stored")
        link.heal()
        shop.project.write("open", "")
        assert result.get(60) == "body"
        assert shop.app.AsyncResult("long").get(60) == "long"


@pytest.mark.full
def test_reconnections_in_quick_succession_make_no_suspect(project, rabbitmq_server):
    url, proxies = rabbitmq_server.new_vhost(), [Proxy(rabbitmq_server.port) for _ in range(3)]
    shop, workers = CrashShop(project, url, 1), []
    plan = (shop.project.folder / "celeriac.toml").read_text()
    shop.project.write("celeriac.toml", plan.replace(url, "${BROKER}"))
    for replica, proxy in enumerate(proxies, 1):
        shop.project.environ["BROKER"] = url.replace(f":{rabbitmq_server.port}", f":{proxy.port}")
        workers.append(shop.start_worker(replica))
    try:
        for worker in workers:
            worker.wait_for_log("ready.")
        result = shop.send("work", "long", gate="open")
        eventually(lambda: shop.count("started"))
        while (runs := shop.count("started")["long"]) < 5:
            # Each cut goes to the worker that has the message, while the earlier runs are still alive.
            latest = max(
                workers, key=lambda worker: re.findall(r"(.*) INFO +Task work.*received", worker.log)[-1:]
            )
            proxy = proxies[workers.index(latest)]
            proxy.cut()
            try:
                eventually(lambda runs=runs: shop.count("started")["long"] > runs, within=12)
            except AssertionError:
                # The message has returned to a worker that is still running it, which logs nothing.
                for other in set(proxies) - {proxy}:
                    other.cut()
        eventually(
            lambda: (
                shop.count("started")["long"] - shop.count("left")["long"] == 1 < shop.count("left")["long"]
            )
        )
        shop.project.write("open", "")
        assert result.get(120) == "long"
        assert shop.dead_letters() == {}
        assert not any("may have killed" in worker.log for worker in workers)
    finally:
        for proxy in proxies:
            proxy.close()


@pytest.mark.full(except_for=["processes"])
@pytest.mark.parametrize("executor", ["processes", "prefork"])
def test_copy_of_a_message_near_the_delivery_limit_records_its_run(project, rabbitmq_server, executor):
    shop = CrashShop(project, rabbitmq_server.new_vhost(), 1, pool=f'executor = "{executor}"')
    result = shop.send("work", "long", gate="open")
    for _ in range(10):
        with shop.app.connection_for_read() as connection:
            eventually(lambda: connection.default_channel.basic_get("default"))
            connection.collect()
    shop.start_worker()
    eventually(lambda: shop.count("started"))
    # An earlier run that is still going on needs this id to learn that it must stop.
    eventually(lambda: shop.run_ids("long"), within=20)
    shop.project.write("open", "")
    assert result.get(60) == "long"
