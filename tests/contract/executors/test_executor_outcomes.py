"""Results, retries, rejections, time limits and dead letters on every executor and transport."""

import time
from typing import Any

import pytest
from celery.contrib.abortable import AbortableAsyncResult
from celery.exceptions import SoftTimeLimitExceeded, TimeLimitExceeded
from celery.result import ResultSet, result_from_tuple

from celeriac.fast_paths.source_digests import slow_path_names
from support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.sampled(one_in=3)]

WITHIN_S = 60.0


def skip_unless(shop: Any, *abilities: str) -> None:
    missing = set(abilities) - shop.keeps
    if missing:
        pytest.skip(f"{shop.executor.name} has no {', '.join(sorted(missing))}: docs/reference/executors.md")


def test_extended_result_names_the_task_worker_and_time(shop: Any) -> None:
    result = shop.send("add", 2, 3)
    assert result.get(timeout=WITHIN_S) == 5
    assert (result.state, result.successful(), result.failed(), result.ready()) == (
        "SUCCESS",
        True,
        False,
        True,
    )
    assert (result.name, result.args, result.worker, result.retries) == ("shop.add", [2, 3], shop.node, 0)
    assert result.queue == "default"
    assert result.date_done is not None


@pytest.mark.parametrize("value", [None, "ü" * 5000, [1, {"a": [None, 2.5]}], {"n": 2**60}, True], ids=type)
def test_return_value_round_trips(shop: Any, value: Any) -> None:
    assert shop.send("give", value).get(timeout=WITHIN_S) == value


def test_get_raises_the_exception_of_a_failed_task(shop: Any) -> None:
    result = shop.send("fail", "out of", "stock")
    with pytest.raises(ValueError, match="out of") as raised:
        result.get(timeout=WITHIN_S)
    assert raised.value.args == ("out of", "stock")
    assert "raise ValueError" in result.traceback
    assert shop.letter_of(result.id).reason == "failed"


def test_an_exception_that_the_sender_does_not_know_keeps_its_name_and_arguments(shop: Any) -> None:
    result = shop.send("fail_own", 7)
    failure = result.get(timeout=WITHIN_S, propagate=False)
    assert (type(failure).__name__, failure.args) == ("TooFar", ("beyond", 7))


def test_plain_functions_run_on_every_executor(shop: Any) -> None:
    assert shop.send("plain_add", 1, 2).get(timeout=WITHIN_S) == 3


def test_tasks_run_concurrently(shop: Any) -> None:
    skip_unless(shop, "parallel")
    key = shop.key()
    sent = [shop.send("meet", key, number, shop.slots) for number in range(shop.slots)]
    assert [each.get(timeout=WITHIN_S) for each in sent]


def test_results_are_joined_iterated_forgotten_and_rebuilt(shop: Any) -> None:
    sent = [shop.send("add", n, n) for n in range(4)]
    assert ResultSet(sent, app=shop.app).join(timeout=WITHIN_S) == [0, 2, 4, 6]
    assert {value["result"] for _, value in ResultSet(sent, app=shop.app).iter_native(timeout=WITHIN_S)} == {
        0,
        2,
        4,
        6,
    }
    again = result_from_tuple(sent[3].as_tuple(), app=shop.app)
    assert again.get(timeout=WITHIN_S) == 6
    again.forget()
    assert shop.app.AsyncResult(sent[3].id).state == "PENDING"


def test_ignored_result_is_only_stored_for_errors_on_request(shop: Any) -> None:
    key = shop.key()
    # Before Celery 5.7, `send_task` overrides the task's option by default.
    ignored = shop.app.send_task("shop.silent", (key,), ignore_result=None)
    eventually(lambda: ["silent", key] in shop.lines("recorded"), within=WITHIN_S)
    assert shop.send("give", 1, ignore_result=True).state == "PENDING"
    failed = shop.send("silent_failure")
    kept = shop.app.AsyncResult(failed.id)
    eventually(lambda: kept.state == "FAILURE", within=WITHIN_S)
    assert shop.app.AsyncResult(ignored.id).state == "PENDING"


def test_suite_runs_the_tracer_that_users_get_by_default(shop: Any) -> None:
    # The other executors pass a serialized body to the pool, which only Celery's tracer accepts.
    is_fast = shop.executor.name in ("processes", "asyncio", "threads", "solo") and not slow_path_names()
    expected = "celeriac.fast_paths.tracer" if is_fast and not shop.is_typical else "celery.app.trace"
    assert shop.send("tracer").get(timeout=WITHIN_S) == expected
    assert shop.send("tracer_tracked").get(timeout=WITHIN_S) == "celery.app.trace"


def test_a_running_task_shows_its_state_and_its_progress(shop: Any) -> None:
    key = shop.key()
    result = shop.send("progress", key)
    shop.wait_until_running(key)
    eventually(lambda: result.state == "PROGRESS" and result.info == {"done": 3, "of": 7}, within=WITHIN_S)
    shop.end(key)
    assert result.get(timeout=WITHIN_S) == "whole"
    held = shop.key()
    tracked = shop.send("hold_tracked", held)
    eventually(lambda: tracked.state == "STARTED", within=WITHIN_S)
    shop.end(held)
    tracked.get(timeout=WITHIN_S)


def test_a_retry_runs_the_same_task_again_after_its_countdown(shop: Any) -> None:
    result = shop.send("again", 3)
    assert result.get(timeout=WITHIN_S) == 3
    assert shop.runs(result.id) == 4
    begun = time.monotonic()
    assert shop.send("again", 1, 0.3).get(timeout=WITHIN_S) == 1
    assert time.monotonic() - begun >= 0.3


def test_exhausted_retries_raise_the_last_error_and_leave_one_dead_letter(shop: Any) -> None:
    result = shop.send("spent")
    with pytest.raises(KeyError, match="spent"):
        result.get(timeout=WITHIN_S)
    assert shop.runs(result.id) == 3
    assert shop.letter_of(result.id).attempts == 3
    assert len(shop.letters_of(result.id)) == 1


def test_autoretry_retries_the_listed_exceptions(shop: Any) -> None:
    assert shop.send("auto", 2).get(timeout=WITHIN_S) == 2
    with pytest.raises(OSError, match="again"):
        shop.send("auto", 9).get(timeout=WITHIN_S)


def test_ignore_leaves_no_result_and_no_dead_letter(shop: Any) -> None:
    result = shop.send("ignore")
    eventually(lambda: shop.runs(result.id) == 1, within=WITHIN_S)
    eventually(shop.is_idle, within=WITHIN_S)
    assert (result.ready(), shop.letters_of(result.id)) == (False, [])
    assert shop.runs(result.id) == 1


def test_rejected_task_is_requeued_or_dead_lettered(shop: Any) -> None:
    requeued = shop.send("reject", True)
    assert requeued.get(timeout=WITHIN_S) == "the second time"
    assert shop.runs(requeued.id) == 2
    dropped = shop.send("reject", False)
    assert shop.letter_of(dropped.id).reason == "rejected"
    assert shop.runs(dropped.id) == 1
    assert dropped.state == "FAILURE"


def test_repeated_memory_error_dead_letters_the_task(shop: Any) -> None:
    result = shop.send("too_big")
    assert shop.letter_of(result.id).reason == "poison"
    assert shop.runs(result.id) == 2
    assert shop.send("add", 1, 1).get(timeout=WITHIN_S) == 2


@pytest.mark.parametrize("countdown", [None, 0.01])
@pytest.mark.parametrize("how", ["on_failure", "on_success", "cancelled"])
def test_error_that_escapes_the_tracer_dead_letters_the_task(shop: Any, how: str, countdown: Any) -> None:
    result = shop.send("escape", how, countdown=countdown)
    assert shop.letter_of(result.id).task == "shop.escape"
    eventually(shop.is_idle, within=WITHIN_S)
    assert len(shop.letters_of(result.id)) == 1
    assert shop.send("add", 1, 1).get(timeout=WITHIN_S) == 2


def test_task_that_keeps_killing_its_process_is_dead_lettered(shop: Any) -> None:
    skip_unless(shop, "crash")
    result = shop.send("die")
    assert shop.letter_of(result.id).reason == "poison"
    assert shop.runs(result.id) == 2
    assert shop.send("add", 1, 1).get(timeout=WITHIN_S) == 2


def test_soft_time_limit_is_raised_inside_the_task(shop: Any) -> None:
    skip_unless(shop, "soft")
    key = shop.key()
    # After a stall, the limit can expire before the task has entered its `try` block.
    eventually(lambda: shop.send("softly", key).get(timeout=WITHIN_S, propagate=False) == "tidied")
    assert (shop.folder / f"tidied-{key}").exists()
    with pytest.raises(SoftTimeLimitExceeded):
        shop.send("overlong", shop.key(), soft_time_limit=0.3).get(timeout=WITHIN_S)


def test_hard_time_limit_fails_and_dead_letters_the_task(shop: Any) -> None:
    skip_unless(shop, "hard")
    result = shop.send("overlong", shop.key(), time_limit=1)
    with pytest.raises(TimeLimitExceeded):
        result.get(timeout=WITHIN_S)
    assert shop.letter_of(result.id).reason == "timeout"
    assert shop.send("add", 1, 1).get(timeout=WITHIN_S) == 2
    assert "TimeLimitExceeded" in shop.events.failure_of(result.id)["exception"]


@pytest.mark.full(except_for=["prefork-redis", "processes-sqlite"])
def test_countdown_tasks_wait_at_the_broker(shop: Any) -> None:
    begun = time.monotonic()
    sent = [shop.send("add", n, n, countdown=1.0) for n in range(6)]  # more than worker_eta_task_limit
    # On RabbitMQ, a task spends its last second in the worker.
    assert shop.is_on_rabbitmq or shop.inspect("scheduled") == []
    assert [each.get(timeout=WITHIN_S) for each in sent] == [0, 2, 4, 6, 8, 10]
    assert time.monotonic() - begun >= 1.0
    assert shop.inspect("stats")["prefetch_count"] == shop.slots, "none of them has cost a slot"


def test_a_task_past_its_expiry_is_revoked_and_not_run(shop: Any) -> None:
    result = shop.send("again", 0, countdown=0.2, expires=0.1)
    eventually(lambda: result.state == "REVOKED", within=WITHIN_S)
    assert shop.runs(result.id) == 0
    assert shop.send("about", expires=60).get(timeout=WITHIN_S)["expires"] is True


def test_a_late_ack_holds_the_message_while_it_runs_and_an_early_one_does_not(shop: Any) -> None:
    if "parallel" not in shop.keeps:
        pytest.skip("a solo worker cannot answer while it runs a task: docs/reference/executors.md")
    late, early = shop.key(), shop.key()
    sent = [shop.send("hold", late), shop.send("hold_early", early)]
    for key in (late, early):
        shop.wait_until_running(key)
    expected = {sent[0].id: False, sent[1].id: True}
    eventually(lambda: {task["id"]: task["acknowledged"] for task in shop.inspect("active")} == expected)
    for key in (late, early):
        shop.end(key)
    for each in sent:
        each.get(timeout=WITHIN_S)


@pytest.mark.full(except_for=["prefork-redis", "processes-redis", "threads-sqlite"])
def test_higher_priority_runs_first_when_slots_become_free(shop: Any) -> None:
    key = shop.key()
    holding = [shop.send("hold", key) for _ in range(shop.slots)]
    shop.wait_until_running(key)
    if shop.executor.name != "solo":  # which answers nobody meanwhile, and has one slot
        wanted_ids = {each.id for each in holding}
        eventually(lambda: {each["id"] for each in shop.inspect("active")} == wanted_ids, within=WITHIN_S)
    sent = []
    for _ in range(8):
        for priority in (1, 8):
            # Longer than a worker keeps to itself what it has fetched ahead.
            sent.append((priority, shop.send("last", 0.3, priority=priority)))
    shop.end(key)
    for result in (*holding, *(each for _, each in sent)):
        result.get(timeout=WITHIN_S)
    order = [line[0] for line in shop.lines("runs")]
    places = {
        wanted: [order.index(each.id) for priority, each in sent if priority == wanted] for wanted in (1, 8)
    }
    # Without priorities these would be later, having been sent later; what a slot had begun keeps its turn.
    assert sum(places[8]) < sum(places[1])


def test_a_task_reads_its_request(shop: Any) -> None:
    told = shop.send("about", 1, priority=4, shadow="disguise", time_limit=100, soft_time_limit=90)
    about = told.get(timeout=WITHIN_S)
    assert about["id"] == about["current"] == about["root"] == told.id
    assert (about["args"], about["kwargs"], about["parent"], about["retries"]) == ([1], {}, None, 0)
    assert (about["priority"], about["queue"], about["shadow"], about["eager"]) == (
        4,
        "default",
        "disguise",
        False,
    )
    assert about["limits"] == [100, 90]


def test_abortable_task_sees_the_abort(shop: Any) -> None:
    if "parallel" not in shop.keeps and shop.executor.name != "solo":
        pytest.skip("needs a second slot")
    key = shop.key()
    result = AbortableAsyncResult(shop.send("abortable", key).id, app=shop.app)
    shop.wait_until_running(key)
    result.abort()
    assert eventually(lambda: result.state == "SUCCESS" and result.result == "aborted", within=WITHIN_S)
