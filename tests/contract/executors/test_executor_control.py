"""Remote control, revocation, events, signals and hooks on every executor and transport."""

import time
from functools import partial
from typing import Any

import pytest
from celery.exceptions import TaskRevokedError

from support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.sampled(one_in=3)]

WITHIN_S = 60.0


def skip_unless(shop: Any, *abilities: str) -> None:
    missing = set(abilities) - shop.keeps
    if missing:
        pytest.skip(f"{shop.executor.name} has no {', '.join(sorted(missing))}: docs/reference/executors.md")


def told_of(shop: Any, name: str, task_id: str, wanted: set[str]) -> list[str]:
    """Wait until all of `wanted` was told of a task, and give all that was."""
    eventually(lambda: wanted <= set(shop.told(name, task_id)), within=WITHIN_S)
    return list(shop.told(name, task_id))


def wait_until_active(shop: Any, task_id: str) -> dict[str, Any]:
    """Return the worker's description of a running task. An earlier test's task may still be listed too."""
    return eventually(lambda: next((task for task in shop.inspect("active") if task["id"] == task_id), None))


def test_worker_replies_to_inspect_commands(shop: Any) -> None:
    assert shop.inspect("ping") == {"ok": "pong"}
    assert [queue["name"] for queue in shop.inspect("active_queues")] == ["default"]
    assert "shop.add" in shop.inspect("registered")
    stats = shop.inspect("stats")
    assert stats["pool"]["max-concurrency"] == shop.slots
    assert stats["pid"] == shop.worker.pid
    assert shop.inspect("conf")["result_extended"] is True
    assert shop.inspect("clock")["clock"] > 0
    assert "ok" in shop.inspect("report")
    assert shop.inspect("query_task", "no-such-task") == {}
    before = shop.inspect("stats")["total"].get("shop.add", 0)
    assert shop.send("add", 1, 1).get(timeout=WITHIN_S) == 2
    eventually(lambda: shop.inspect("stats")["total"].get("shop.add", 0) > before, within=WITHIN_S)


def test_inspect_active_lists_the_running_task(shop: Any) -> None:
    if "parallel" not in shop.keeps:
        pytest.skip("a solo worker cannot answer while it runs a task: docs/reference/executors.md")
    key = shop.key()
    result = shop.send("hold", key, 5)
    shop.wait_until_running(key)
    running = wait_until_active(shop, result.id)
    assert (running["id"], running["name"], running["args"]) == (result.id, "shop.hold", [key, 5])
    assert running["delivery_info"]["routing_key"] == "default"
    assert running["time_start"]
    assert shop.inspect("query_task", result.id)[result.id][0] == "active"
    shop.end(key)
    assert result.get(timeout=WITHIN_S) == 5
    eventually(lambda: shop.inspect("active") == [], within=WITHIN_S)


def test_add_consumer_and_cancel_consumer_change_the_queues(shop: Any) -> None:
    assert "ok" in shop.control("add_consumer", "spare")
    assert shop.send("about", queue="spare").get(timeout=WITHIN_S)["queue"] == "spare"
    assert "ok" in shop.control("cancel_consumer", "spare")
    eventually(
        lambda: [queue["name"] for queue in shop.inspect("active_queues")] == ["default"], within=WITHIN_S
    )

    def leaves_a_task() -> bool:
        left = shop.send("add", 1, 1, queue="spare")
        assert shop.send("add", 2, 2).get(timeout=WITHIN_S) == 4
        with shop.app.connection_for_write() as connection:
            return bool(connection.default_channel.queue_purge("spare") == 1 and left.state == "PENDING")

    # A slot may fetch once more before the command has reached it.
    eventually(leaves_a_task, within=WITHIN_S)


def test_pool_grows_and_shrinks(shop: Any) -> None:
    skip_unless(shop, "parallel")
    if shop.executor.name == "threads":
        pytest.skip("Celery's threads cannot grow: docs/reference/executors.md")
    assert "ok" in shop.control("pool_grow", 1)
    key, more = shop.key(), shop.slots + 1
    sent = [shop.send("meet", key, number, more) for number in range(more)]
    assert [each.get(timeout=WITHIN_S) for each in sent]
    eventually(shop.is_idle, within=WITHIN_S)
    assert "ok" in shop.control("pool_shrink", 1)
    eventually(lambda: shop.inspect("stats")["prefetch_count"] == shop.slots, within=WITHIN_S)


def test_limits_are_changed_while_the_worker_runs(shop: Any) -> None:
    assert "ok" in shop.control("rate_limit", "shop.give", "100/m")
    assert "shop.give [rate_limit=100/m]" in shop.inspect("registered", "rate_limit")
    assert "ok" in shop.control("rate_limit", "shop.give", "0")
    assert "ok" in shop.control("time_limit", "shop.give", 60, 50)
    assert "error" in shop.control("rate_limit", "shop.nobody", "1/s")


def test_a_rate_limit_spaces_tasks_out(shop: Any) -> None:
    began = time.time()
    sent = [shop.send("tick") for _ in range(6)]
    # Each task but the first two waits for a tenth of a second.
    assert max(result.get(timeout=WITHIN_S) for result in sent) - began >= 0.35


def test_a_task_revoked_before_its_time_is_not_run(shop: Any) -> None:
    if shop.is_on_rabbitmq:
        pytest.skip("RabbitMQ cannot remove a delayed task, which is revoked when it is due")
    result = shop.send("again", 0, countdown=3600)
    result.revoke()
    eventually(lambda: result.id in shop.inspect("revoked"), within=WITHIN_S)
    with pytest.raises(TaskRevokedError):
        result.get(timeout=WITHIN_S)
    assert shop.runs(result.id) == 0
    # It was ended at the broker, so no worker had it to send Celery's signal of; the event tells of it.
    eventually(lambda: "task-revoked" in shop.events.of(result.id), within=WITHIN_S)
    assert shop.letters_of(result.id) == []


def test_tasks_are_revoked_by_their_stamp(shop: Any) -> None:
    key = shop.key()
    stamped = shop.sig("again", 0)
    stamped.stamp(batch=key)
    shop.app.control.revoke_by_stamped_headers({"batch": [key]})
    # A worker handles commands in order, so it has seen the stamp once it replies to the next one.
    shop.inspect("ping")
    result = stamped.apply_async(countdown=0.2)
    with pytest.raises(TaskRevokedError):
        result.get(timeout=WITHIN_S)
    assert shop.runs(result.id) == 0


def test_a_running_task_is_ended_by_a_revoke_that_terminates(shop: Any) -> None:
    skip_unless(shop, "terminate")
    key = shop.key()
    result = shop.send("overlong", key)
    shop.wait_until_running(key)
    wait_until_active(shop, result.id)
    result.revoke(terminate=True)
    with pytest.raises(TaskRevokedError):
        result.get(timeout=WITHIN_S)
    eventually(shop.is_idle, within=WITHIN_S)
    assert shop.send("add", 1, 1).get(timeout=WITHIN_S) == 2
    assert shop.letters_of(result.id) == []


def _has_told_once(shop: Any, task_id: str, type_: str) -> bool:
    return bool(shop.events.of(task_id).count(type_) == 1)


def _has_told(shop: Any, task_id: str, types: list[str]) -> bool:
    return sorted(shop.events.of(task_id)) == sorted(types)


def test_task_events_cover_the_whole_lifecycle(shop: Any) -> None:
    done = shop.send("add", 1, 1)
    failed = shop.send("fail")
    retried = shop.send("again", 1)
    wanted = {
        done.id: ["task-sent", "task-received", "task-started", "task-succeeded"],
        failed.id: ["task-sent", "task-received", "task-started", "task-failed"],
    }
    for task_id, types in wanted.items():
        eventually(partial(_has_told, shop, task_id, types), within=WITHIN_S)
    # On prefork the process that retries may tell so after another has run the task again.
    for type_ in ("task-succeeded", "task-retried"):
        eventually(partial(_has_told_once, shop, retried.id, type_), within=WITHIN_S)
    assert shop.events.of(retried.id).count("task-started") == 2


def test_worker_sends_heartbeats(shop: Any) -> None:
    eventually(
        lambda: any(
            each["type"] == "worker-heartbeat" and each["hostname"] == shop.node
            for each in list(shop.events.seen)
        ),
        within=WITHIN_S,
    )


def test_signals_are_sent_for_a_successful_task(shop: Any) -> None:
    result = shop.send("add", 1, 1)
    told = told_of(shop, "signals", result.id, {"task_received", "task_postrun"})
    assert sorted(told) == sorted(["task_received", "task_prerun", "task_success", "task_postrun"])


def test_signals_are_sent_for_failed_and_retried_tasks(shop: Any) -> None:
    failed = shop.send("fail")
    told = told_of(shop, "signals", failed.id, {"task_received", "task_postrun"})
    assert sorted(told) == sorted(["task_received", "task_prerun", "task_failure", "task_postrun"])
    retried = shop.send("again", 1)
    assert retried.get(timeout=WITHIN_S) == 1
    told = told_of(shop, "signals", retried.id, {"task_success", "task_retry"})
    eventually(lambda: shop.told("signals", retried.id).count("task_postrun") == 2, within=WITHIN_S)
    assert told.count("task_retry") == 1
    # The worker itself publishes the retry.
    assert {"before_task_publish", "after_task_publish"} <= set(told)


def test_signals_are_sent_for_unknown_and_malformed_tasks(shop: Any) -> None:
    unknown = shop.send("nobody")
    told_of(shop, "signals", unknown.id, {"task_unknown"})
    assert shop.letter_of(unknown.id).reason == "unknown-task"
    with shop.app.amqp.producer_pool.acquire(block=True) as producer:
        producer.publish({"no": "task"}, routing_key="default", exchange="", serializer="json")
    eventually(lambda: any(words[0] == "task_rejected" for words in shop.lines("signals")), within=WITHIN_S)
    assert shop.send("add", 1, 1).get(timeout=WITHIN_S) == 2


def test_startup_signals_are_sent_once(shop: Any) -> None:
    once = ["celeryd_init", "celeryd_after_setup", "worker_init", "worker_ready"]
    told = [words[0] for words in shop.lines("signals")]
    assert [told.count(name) for name in once] == [1] * len(once)
    if shop.executor.name == "prefork":
        # The worker does not wait for its children to start.
        eventually(lambda: shop.lines("signals").count(["worker_process_init", "-"]) >= shop.slots)


def test_the_hooks_of_a_base_class_are_called_once_each(shop: Any) -> None:
    done = shop.send("hooked")
    assert done.get(timeout=WITHIN_S) == "done"
    told = told_of(shop, "hooks", done.id, {"after_return:SUCCESS"})
    assert sorted(told) == sorted(["before_start", "on_success", "after_return:SUCCESS"])
    failed = shop.sig("hooked", fails=True).apply_async()
    with pytest.raises(ValueError, match="hooked"):
        failed.get(timeout=WITHIN_S)
    # Celery calls `on_retry` once the retry is sent, when another process may have ended it.
    told = told_of(shop, "hooks", failed.id, {"on_retry", "after_return:FAILURE"})
    assert sorted(told) == sorted(
        [
            "before_start",
            "on_retry",
            "before_start",
            "on_failure",
            "after_return:FAILURE",
        ]
    )


@pytest.mark.parametrize("name", ["requested", "requested_here"])
def test_custom_request_class_receives_every_callback(shop: Any, name: str) -> None:
    done, failed, retried = (shop.send(name, how) for how in ("done", "fail", "retry"))
    assert done.get(timeout=WITHIN_S) == "done"
    assert retried.get(timeout=WITHIN_S) == "retry"
    with pytest.raises(ValueError, match="as told"):
        failed.get(timeout=WITHIN_S)
    assert sorted(told_of(shop, "requests", done.id, {"acked"})) == ["accepted", "acked"]
    assert sorted(told_of(shop, "requests", failed.id, {"acked"})) == ["accepted", "acked", "failed"]
    eventually(lambda: shop.told("requests", retried.id).count("acked") == 2, within=WITHIN_S)
    assert sorted(shop.told("requests", retried.id)) == [
        *("accepted", "accepted", "acked", "acked", "failed", "retried"),
    ]


def test_log_names_each_connection_readably(shop: Any) -> None:
    assert "Connected to" in shop.worker.log
    assert "Connected to <" not in shop.worker.log


def test_worker_has_no_leftover_tasks(shop: Any) -> None:
    eventually(shop.is_idle, within=WITHIN_S, every=0.2)
    eventually(lambda: shop.inspect("reserved") == [], within=WITHIN_S)
