"""Real workers with the `processes` executor: remote control, time limits, killed slots and shutdown."""

import json
import os
import signal
import time
from collections.abc import Callable, Iterator

import psutil
import pytest
from redis import Redis

from applications.processes_shop import PLAN, TASKS, Shop
from support.project import Project
from support.waiting import eventually


@pytest.fixture(scope="module", params=["sqlite", "redis", pytest.param("postgres", marks=pytest.mark.full)])
def environ(request: pytest.FixtureRequest) -> dict[str, str]:
    if request.param == "sqlite":
        return {}
    if request.param == "postgres":
        return {"SHOP_BROKER": request.getfixturevalue("postgres_server").new_database()}
    server = request.getfixturevalue("redis_server")
    return {"SHOP_BROKER": server.database(11)}


@pytest.fixture(scope="module")
def shop(environ: dict[str, str], tmp_path_factory: pytest.TempPathFactory) -> Iterator[Shop]:
    """A project whose worker these tests share; they kill its slots, and never itself."""
    project = Project(tmp_path_factory.mktemp("shop"), plan=PLAN, tasks=TASKS, environ=environ)
    yield Shop(project).start()
    project.close()


@pytest.fixture
def own_shop(
    environ: dict[str, str], project: Callable[..., Project], request: pytest.FixtureRequest
) -> Shop:
    """A project with an empty broker of its own, whose worker the test may end."""
    made = project(plan=PLAN, tasks=TASKS)
    shared_broker = environ.get("SHOP_BROKER", "")
    if shared_broker.startswith("postgresql:"):
        made.environ["SHOP_BROKER"] = request.getfixturevalue("postgres_url")
    elif shared_broker:
        made.environ["SHOP_BROKER"] = request.getfixturevalue("redis_server").database(12)
        with Redis.from_url(made.environ["SHOP_BROKER"]) as client:
            client.flushdb()
    return Shop(made)


@pytest.mark.full(except_for=["sqlite"])
def test_tasks_and_canvases_run_in_both_slots(shop: Shop) -> None:
    out = shop.ask(
        "pids = set()\n"
        "while len(pids) < 2: pids |= {end(it) for it in [t.pid.delay() for _ in range(20)]}\n"
        "out = [sorted(pids),"
        " end(chain(t.add.s(1, 2), t.add.s(10))()), end(chord([t.add.s(i, i) for i in range(10)])(t.total.s()))]"
    )
    assert out[0] == shop.slots()
    assert out[1:] == [13, 90]


@pytest.mark.full(except_for=["sqlite"])
def test_busy_worker_replies_once_to_remote_control(shop: Shop) -> None:
    active, reserved, stats, pong, found, queues = shop.ask(
        "sent = [t.hold.delay(f'seen{n}') for n in range(2)] + [t.compute.delay(0.1)]\n"
        "import pathlib\n"
        "while not all(pathlib.Path(f'seen{n}.runs').exists() for n in range(2)): time.sleep(0.05)\n"
        # The ping collects every reply, to show that the slots send none of their own.
        "while not (pong := inspect.ping()): pass\n"
        "inspect = control.inspect(timeout=60, limit=1)\n"
        "while len(*inspect.active().values()) < 2: time.sleep(0.05)\n"
        "out = [inspect.active(), inspect.reserved(), inspect.stats(), pong,"
        " inspect.query_task(sent[0].id), inspect.active_queues()]\n"
        "for n in range(2): pathlib.Path(f'seen{n}.go').touch()\n"
        "assert [end(it) for it in sent] == ['seen0', 'seen1', None]\n"
    )
    (name,) = pong
    assert name.startswith("web-1@")
    assert all(list(it) == [name] for it in (active, reserved, stats, found, queues))
    assert sorted(it["args"] for it in active[name]) == [["seen0"], ["seen1"]]
    assert sorted(it["worker_pid"] for it in active[name]) == shop.slots()
    assert stats[name]["pool"]["processes"] == shop.slots()
    assert stats[name]["pool"]["max-concurrency"] == 2
    assert stats[name]["total"]["shop.hold"] >= 2
    ((_, (state, _)),) = found[name].items()
    assert state == "active"
    assert [it["name"] for it in queues[name]] == ["default"]


@pytest.mark.full(except_for=["sqlite"])
def test_hard_limit_ends_the_task_once_and_runs_its_cleanup(own_shop: Shop) -> None:
    # On a busy machine, the slot may get no CPU time in the 100 ms before SIGKILL.
    patience = "from celeriac.executors.processes import slot\nslot._AFTER_LIMIT_S = 30.0\n"
    own_shop.project.write("shop_tasks.py", TASKS + patience)
    shop = own_shop.start()
    assert shop.ask("out = end(t.hard.delay())") == "TimeLimitExceeded(0.5)"
    assert len(shop.runs("hard")) == 1
    assert (shop.folder / "hard.tidied").exists()
    shop.worker.wait_for_log("is now dead letter")
    assert shop.ask("out = end(t.add.delay(1, 2))") == 3


@pytest.mark.full(except_for=["sqlite"])
def test_hard_limit_ends_a_task_that_catches_every_exception(shop: Shop) -> None:
    assert shop.ask("out = end(t.stubborn.delay())") == "TimeLimitExceeded(0.5)"


@pytest.mark.full(except_for=["sqlite"])
def test_a_soft_limit_is_raised_in_the_task(shop: Shop) -> None:
    # A slot that an earlier test killed may still be listed, so find the slots that run tasks.
    before, error = shop.ask(
        "pids = set()\n"
        "while len(pids) < 2: pids |= {end(it) for it in [t.pid.delay() for _ in range(20)]}\n"
        "out = [sorted(pids), end(t.soft.delay())]"
    )
    assert error == "SoftTimeLimitExceeded()"
    assert shop.slots() == before


@pytest.mark.full(except_for=["redis"])
def test_task_that_kills_its_process_is_dead_lettered_after_three_deliveries(shop: Shop) -> None:
    assert "WorkerLostError" in shop.ask("out = end(t.poison.delay())")
    assert len(shop.runs("poison")) == 3


@pytest.mark.full(except_for=["sqlite"])
def test_early_acked_task_fails_when_its_process_exits(shop: Shop) -> None:
    assert "WorkerLostError" in shop.ask("out = end(t.early.delay())")


@pytest.mark.full
def test_early_ack_reaches_the_broker_before_the_task_starts(own_shop: Shop) -> None:
    own_shop.start()
    task_id = own_shop.ask("out = t.early_stall.delay().id")
    [pid] = eventually(lambda: own_shop.runs("early_stall"))
    queues = json.loads(own_shop.project.celeriac("queues", "--json").stdout)["queues"]
    os.kill(pid, signal.SIGKILL)
    assert "WorkerLostError" in own_shop.ask(f"out = end(app.AsyncResult({task_id!r}))")
    own_shop.worker.signal(signal.SIGTERM)
    own_shop.worker.wait(within=60)
    assert [it["unacked"] for it in queues if it["name"] == "default"] == [0]
    assert "is now dead letter" in own_shop.worker.log
    assert "unexpected error" not in own_shop.worker.log


@pytest.mark.full(except_for=["sqlite"])
def test_task_fails_if_its_slot_dies_between_the_early_ack_and_the_start(own_shop: Shop) -> None:
    dying = "from celeriac.executors.processes import dispatched\n"
    dying += "dispatched.wait_until_readable = lambda *_: os._exit(1)\n"
    own_shop.project.write("shop_tasks.py", TASKS + dying)
    assert "WorkerLostError" in own_shop.start().ask("out = end(t.early_stall.delay())")
    own_shop.worker.wait_for_log("is now dead letter")
    assert not own_shop.runs("early_stall")


@pytest.mark.full
def test_pool_raises_a_soft_limit_on_open_files_that_is_too_low(own_shop: Shop) -> None:
    limit = "import resource\nresource.setrlimit(resource.RLIMIT_NOFILE, (30, 1024))\n"
    own_shop.project.write("shop_tasks.py", TASKS + limit)
    own_shop.start().project.write("shop_tasks.py", TASKS)
    assert own_shop.ask("out = end(t.add.delay(1, 2))") == 3


@pytest.mark.full
def test_replacement_slot_keeps_no_copy_of_the_sockets_that_the_parent_watches(project, redis_server) -> None:
    """After a restart of Redis, such a copy would make the parent's event loop spin."""
    shop = Shop(project(plan=PLAN, tasks=TASKS, environ={"SHOP_BROKER": redis_server.database(12)})).start()
    shop.ask("out = end(t.add.delay(1, 2))")
    os.kill((old := shop.slots())[0], signal.SIGKILL)
    (new,) = eventually(lambda: set(shop.slots()) - set(old))
    with Redis.from_url(redis_server.url) as client:
        listening = {int(it["addr"].rpartition(":")[2]) for it in client.client_list("pubsub")}

    def listeners_of(pid: int) -> set[int]:
        return listening & {it.laddr.port for it in psutil.Process(pid).net_connections("tcp")}

    eventually(lambda: not listeners_of(new))
    assert listeners_of(shop.worker.pid)


@pytest.mark.full(except_for=["redis"])
def test_a_slot_killed_after_the_result_and_before_the_ack_changes_nothing(shop: Shop) -> None:
    assert shop.ask(
        "sent = t.die_late.delay(); first = end(sent); time.sleep(1); out = [first, sent.get()]"
    ) == [
        "done",
        "done",
    ]


@pytest.mark.full(except_for=["sqlite"])
def test_task_of_a_killed_slot_is_requeued_immediately(shop: Shop, time_budget) -> None:
    shop.send("shop.hold", '"killed"')
    eventually(lambda: shop.runs("killed"))
    began = time.monotonic()
    os.kill(shop.runs("killed")[0], signal.SIGKILL)
    shop_runs = eventually(lambda: runs if len(runs := shop.runs("killed")) == 2 else None)
    time_budget(time.monotonic() - began, 15)  # a lapsed lease is acted on after 20 s
    shop.go("killed")
    assert shop_runs[0] != shop_runs[1]


@pytest.mark.full(except_for=["sqlite"])
def test_idle_slots_that_are_killed_are_replaced(shop: Shop) -> None:
    before = eventually(lambda: slots if len(slots := shop.slots()) == 2 else None)
    for pid in before:
        os.kill(pid, signal.SIGKILL)
    eventually(lambda: len(now := shop.slots()) == 2 and not set(now) & set(before))
    assert shop.ask("out = end(t.add.delay(2, 2))") == 4


@pytest.mark.full
def test_a_terminated_task_is_revoked_and_a_waiting_one_never_runs(shop: Shop) -> None:
    out = shop.ask(
        "import pathlib\n"
        "running = t.hold.delay('revoked')\n"
        "while not pathlib.Path('revoked.runs').exists(): time.sleep(0.05)\n"
        "waiting = t.hold.apply_async(['never'], countdown=600)\n"
        "control.revoke([running.id, waiting.id], terminate=True)\n"
        "out = [end(running), end(waiting)]"
    )
    assert "TaskRevokedError" in out[0]
    assert "TaskRevokedError" in out[1]
    assert len(shop.runs("revoked")) == 1
    assert not shop.runs("never")


@pytest.mark.full
def test_limits_and_rates_can_be_changed_while_it_runs(shop: Shop) -> None:
    out = shop.ask(
        "reply = dict(reply=True, timeout=60, limit=1)\n"
        "control.rate_limit('shop.pid', '4/s', **reply); control.time_limit('shop.compute', hard=0.5, **reply)\n"
        # The worker replies before its slots have applied a command.
        "while (error := end(t.compute.delay(2))) is None: pass\n"
        "began = time.time(); [end(it) for it in [t.pid.delay() for _ in range(12)]]\n"
        "out = [error, time.time() - began]\n"
        "control.rate_limit('shop.pid', '', **reply); control.time_limit('shop.compute', **reply)"
    )
    assert out[0] == "TimeLimitExceeded(0.5)"
    assert out[1] > 1


@pytest.mark.full
def test_queues_can_be_added_and_cancelled_while_it_runs(shop: Shop) -> None:
    out = shop.ask(
        "inspect = control.inspect(timeout=60, limit=1)\n"
        "def with_queues(count):\n"
        "    while len(*(reply := inspect.active_queues()).values()) != count: time.sleep(0.05)\n"
        "    return reply\n"
        "control.add_consumer('extra')\n"
        "from kombu import Queue; app.amqp.queues.add(Queue('extra', routing_key='extra'))\n"
        "out = [end(t.add.apply_async([3, 4], queue='extra')), with_queues(2)]\n"
        "control.cancel_consumer('extra')\n"
        "out.append(with_queues(1))"
    )
    assert out[0] == 7
    assert [[it["name"] for it in next(iter(said.values()))] for said in out[1:]] == [
        ["default", "extra"],
        ["default"],
    ]


@pytest.mark.full
def test_the_pool_grows_and_shrinks_without_losing_a_task(shop: Shop) -> None:
    shop.ask("out = control.pool_grow(2)")
    eventually(lambda: len(shop.slots()) == 4)
    shop.ask(
        "out = set()\n"
        "while len(out) < 4: out |= {end(it) for it in [t.pid.delay() for _ in range(40)]}\n"
        "out = sorted(out)"
    )
    shop.send("shop.hold", '"shrunk"')
    eventually(lambda: shop.runs("shrunk"))
    shop.ask("out = control.pool_shrink(2)")
    eventually(lambda: len(shop.slots()) == 2)
    assert shop.runs("shrunk")[0] in shop.slots()
    shop.go("shrunk")
    assert len(shop.runs("shrunk")) == 1


@pytest.mark.full
def test_slots_are_recycled_at_their_task_and_memory_limits(own_shop: Shop) -> None:
    path = own_shop.folder / "celeriac.toml"
    path.write_text(
        path.read_text().replace(
            "concurrency = 2", 'concurrency = 1\nmax_tasks_per_child = 5\nmax_memory_per_child = "250MiB"'
        )
    )
    own_shop.start()
    pids = own_shop.ask("out = [end(it) for it in [t.pid.delay() for _ in range(20)]]")
    assert all(pids.count(pid) <= 5 for pid in pids)
    grown = own_shop.ask("out = end(t.grow.delay())")
    eventually(lambda: (now := own_shop.slots()) and grown not in now)
    assert own_shop.ask("out = end(t.add.delay(5, 5))") == 10
    assert "Traceback" not in own_shop.worker.log


@pytest.mark.full
def test_prefetched_tasks_do_not_exceed_max_tasks_per_child(own_shop: Shop) -> None:
    path = own_shop.folder / "celeriac.toml"
    path.write_text(
        path.read_text().replace("concurrency = 2", "concurrency = 1\nprefetch = 8\nmax_tasks_per_child = 2")
    )
    ids = own_shop.ask("out = [t.quick.delay().id for _ in range(8)]")  # they wait, and come in one batch
    own_shop.start()
    pids = own_shop.ask(f"out = [end(app.AsyncResult(it)) for it in {ids}]")
    assert all(pids.count(pid) <= 2 for pid in pids), pids


@pytest.mark.full
def test_warm_shutdown_finishes_running_tasks_and_leaves_pending_ones(own_shop: Shop) -> None:
    own_shop.start()
    own_shop.send("shop.hold", '"warm"')
    eventually(lambda: own_shop.runs("warm"))
    own_shop.ask("out = [t.hold.delay(f'later{n}').id for n in range(3)]")
    drain = own_shop.project.start_celeriac("drain")
    drain.wait_for_log("asked to finish")
    own_shop.go("warm")
    for n in range(3):
        own_shop.go(f"later{n}")
    assert drain.wait(within=60) == 0
    assert own_shop.worker.wait(within=60) == 0
    own_shop.start()
    eventually(lambda: all(own_shop.runs(f"later{n}") for n in range(3)))
    assert len(own_shop.runs("warm")) == 1


@pytest.mark.full
def test_cold_shutdown_requeues_running_tasks_after_the_grace_period(own_shop: Shop) -> None:
    own_shop.start()
    own_shop.send("shop.hold", '"cold"')
    eventually(lambda: own_shop.runs("cold"))
    slots = own_shop.slots()
    own_shop.worker.signal(signal.SIGQUIT)
    own_shop.worker.wait(within=60)
    assert not any(psutil.pid_exists(pid) for pid in slots)
    assert "delivery 1 of" not in own_shop.worker.log
    assert (
        own_shop.ask("out = app.connection().default_channel.queue_declare('default', passive=True)")[1] == 1
    )
    own_shop.start()
    eventually(lambda: len(own_shop.runs("cold")) == 2)
    own_shop.go("cold")


@pytest.mark.full
def test_cold_shutdown_ends_a_task_that_has_just_started(own_shop: Shop) -> None:
    """Celery lists the running tasks once, possibly before the parent has learned of this one."""
    own_shop.start()
    slots = own_shop.slots()
    own_shop.send("shop.hold", '"just"', "true")
    eventually(lambda: own_shop.runs("just"))
    own_shop.worker.signal(signal.SIGQUIT)
    os.kill(own_shop.worker.pid, signal.SIGCONT)
    own_shop.worker.wait(within=40)  # the task itself holds for 60 s
    assert not any(psutil.pid_exists(pid) for pid in slots)


@pytest.mark.full(except_for=["sqlite"])
def test_when_the_parent_is_killed_its_slots_end_and_their_tasks_run_again(own_shop: Shop) -> None:
    own_shop.start()
    own_shop.send("shop.hold", '"orphan"')
    eventually(lambda: own_shop.runs("orphan"))
    slots = own_shop.slots()
    os.kill(own_shop.worker.pid, signal.SIGKILL)
    eventually(lambda: not any(psutil.pid_exists(pid) for pid in slots))
    own_shop.start()
    eventually(lambda: len(own_shop.runs("orphan")) == 2)
    own_shop.go("orphan")


TELL = """\
import threading
seen = []
def listen():
    with app.connection_for_read() as connection:
        keep = lambda event: seen.append((event["type"], event.get("uuid")))
        app.events.Receiver(connection, handlers={"*": keep}).capture(limit=None, timeout=None, wakeup=False)
threading.Thread(target=listen, daemon=True).start()
while not any(kind == "worker-heartbeat" for kind, _ in seen): time.sleep(0.05)
def run():
    sent = [t.add.delay(1, n) for n in range(20)]
    for each in sent: end(each)
    return {each.id for each in sent}
def told(ids): return {uuid for kind, uuid in seen if kind == "task-succeeded"} & ids
def run_until(is_so):
    # The worker replies before its slots have applied the command.
    while True:
        ids, until = run(), time.monotonic() + 2
        while not is_so(ids) and time.monotonic() < until: time.sleep(0.05)
        if is_so(ids): return ids
all_told, none_told = (lambda ids: told(ids) == ids), (lambda ids: time.sleep(1) or not told(ids))
quiet = run()
app.control.enable_events(reply=True, timeout=20, limit=1)
run_until(all_told)
app.control.disable_events(reply=True, timeout=20, limit=1)
quiet |= run_until(none_told)
app.control.enable_events(reply=True, timeout=20, limit=1)
run_until(all_told)
out = [len(told(quiet))]
"""


@pytest.mark.full
def test_slots_send_events_only_while_events_are_enabled(own_shop: Shop) -> None:
    own_shop.start()
    assert own_shop.ask(TELL) == [0]


@pytest.mark.full(except_for=["sqlite"])
def test_a_task_revoked_by_its_stamp_is_dropped_without_an_error(shop: Shop) -> None:
    earlier = len(shop.worker.log)
    said = shop.ask(
        "control.revoke_by_stamped_headers({'batch': ['dropped']})\n"
        "stamped = t.add.si(1, 1)\n"
        "stamped.stamp(batch='dropped')\n"
        "while 'TaskRevokedError' not in (said := str(end(stamped.apply_async()))): pass\n"
        "[end(it) for it in [t.pid.delay() for _ in range(20)]]\n"
        "out = said"
    )
    assert "TaskRevokedError" in said
    eventually(lambda: "(revoked by header: {'batch': 'dropped'})" in shop.worker.log)
    assert "unexpected error while handling" not in shop.worker.log[earlier:]


@pytest.mark.full
def test_replaced_slots_leave_no_descriptors_open_in_the_parent(shop: Shop) -> None:
    def replace_slots() -> None:
        old = eventually(lambda: slots if len(slots := shop.slots()) == 2 else None)
        for pid in old:
            os.kill(pid, signal.SIGTERM)
        eventually(lambda: len(set(shop.slots()) - set(old)) == 2)
        assert shop.ask("out = end(t.add.delay(1, 2))") == 3

    parent = psutil.Process(shop.worker.pid)
    replace_slots()
    before = parent.num_fds()
    for _ in range(4):
        replace_slots()
    eventually(lambda: parent.num_fds() < before + 5)
