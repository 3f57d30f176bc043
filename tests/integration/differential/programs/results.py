"""States, results and exceptions, as the caller reads them."""

import json
import pickle
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime

from celery import current_app, group, shared_task, states
from celery.contrib.abortable import AbortableTask
from celery.exceptions import Ignore
from celery.result import AsyncResult, GroupResult, allow_join_result, result_from_tuple
from effects import note, notes, open_gate, until

from programs.table import ending, ending_type, program, raised, wait_for
from programs.tasks import ShopError, add, echo, fail, hold, read_request, record


@program(["PENDING", None, False])
def unknown_id():
    result = AsyncResult("unknown")
    return [result.state, result.result, result.ready()]


@program([3, "SUCCESS", True, False, None, True])
def result_read_by_id():
    sent = add.delay(1, 2)
    sent.get()
    result = AsyncResult(sent.id)
    is_dated = isinstance(result.date_done, datetime)
    return [result.get(), result.state, result.successful(), result.failed(), result.traceback, is_dated]


@program(["TimeoutError", "released"])
def timeout_leaves_the_task_running(log):
    result = hold.delay(log)
    error = raised(result.get, timeout=0.1)
    open_gate(log)
    return [error, result.get()]


@program("PENDING")
def forgotten_result():
    result = add.delay(1, 2)
    result.get()
    result.forget()
    return AsyncResult(result.id).state


@program([True, ("sold out",), True])
def exception_keeps_its_class():
    result = fail.delay()
    error = result.get(propagate=False)
    return [isinstance(error, ShopError), error.args, 'raise ShopError("sold out")' in result.traceback]


class HttpError(Exception):
    def __init__(self, status, body=None):
        super().__init__(status, body)
        self.status = status


@shared_task
def raise_error(kind):
    if kind == "http":
        raise HttpError(503, {"retry": True})
    if kind == "os":
        raise FileNotFoundError(2, "No such file")
    if kind == "url":
        raise ValueError("cannot reach redis://user:secret@db/0")
    raise ShopError("outer") from KeyError("inner")


@program([503, (503, {"retry": True})])
def exception_with_arguments():
    error = raise_error.delay("http").get(propagate=False)
    return [error.status, error.args]


@program(["FileNotFoundError", 2])
def builtin_exception():
    error = raise_error.delay("os").get(propagate=False)
    return [type(error).__name__, error.errno]


@program("cannot reach redis://user:secret@db/0")
def text_of_an_exception_is_unchanged():
    return str(raise_error.delay("url").get(propagate=False))


@program(["FAILURE ShopError('outer')", True])
def traceback_has_the_cause():
    result = raise_error.delay("chained")
    return [ending(result), "KeyError: 'inner'" in result.traceback]


@shared_task(throws=(ShopError,))
def fail_as_expected():
    raise ShopError("expected")


@program("FAILURE ShopError('expected')")
def expected_exception():
    return ending(fail_as_expected.delay())


@shared_task
def return_value(kind):
    return {"object": object(), "tuple": (1, (2,)), "keys": {1: "a", None: "b"}}[kind]


@program("FAILURE EncodeError")
def unserializable_result():
    return ending_type(return_value.delay("object"))


@program([[1, [2]], {"1": "a", "null": "b"}])
def result_passes_through_json():
    return [return_value.delay("tuple").get(), return_value.delay("keys").get()]


@program({"exc_type": "ValueError", "exc_message": ["x"], "status": "FAILURE"})
def result_that_looks_like_an_error():
    return echo.delay({"exc_type": "ValueError", "exc_message": ["x"], "status": "FAILURE"}).get()


@shared_task(bind=True)
def report_progress(self, log):
    self.update_state(state="PROGRESS", meta={"done": 1})
    self.update_state(state="PROGRESS", meta={"done": 2})
    until(log)
    return "finished"


@program(["PROGRESS", "finished"])
def last_progress_is_visible(log):
    result = report_progress.delay(log)
    wait_for(lambda: result.info == {"done": 2})
    state = result.state
    open_gate(log)
    return [state, result.get()]


@shared_task(bind=True)
def report_to_listener(self, log):
    for step in ("loading", "saving"):
        self.update_state(state="PROGRESS", meta=step)
        until(f"{log}-{step}")
    return "finished"


@program(["loading", "saving", "finished"])
def each_progress_reaches_on_message(log):
    seen = []
    result = report_to_listener.delay(log)

    def on_message(message):
        step = message["result"]
        if message.get("task_id") == result.id and step not in seen:
            seen.append(step)
            open_gate(f"{log}-{step}")

    result.get(on_message=on_message)
    return seen


@shared_task(track_started=True)
def hold_started(log):
    until(log)


@program(["hostname", "pid"])
def started_state(log):
    result = hold_started.delay(log)
    wait_for(lambda: result.state == "STARTED")
    keys = sorted(result.info)
    open_gate(log)
    return keys


@shared_task(bind=True)
def store_own_result(self):
    self.update_state(state=states.SUCCESS, meta="stored")
    raise Ignore


@program("stored")
def task_stores_its_result(log):
    return store_own_result.apply_async(link=record.s(log)).get()


@shared_task(bind=True)
def mark_own_failure(self):
    self.backend.mark_as_failure(self.request.id, ShopError("marked"))
    raise Ignore


@program("FAILURE ShopError('marked')")
def task_stores_its_failure():
    return ending(mark_own_failure.delay())


@shared_task
def leave_open(log):
    note(log, "ran")
    raise Ignore


@program("SUCCESS 'from a webhook'", effects=["ran"])
def caller_finishes_an_ignored_task(log):
    result = leave_open.delay(log)
    wait_for(lambda: notes(log))
    current_app.backend.mark_as_done(result.id, "from a webhook")
    return ending(result)


@shared_task(ignore_result=True)
def quiet(value):
    return value


@program([None, False, 2])
def ignored_result_still_reaches_the_chain():
    result = (quiet.s(1) | add.s(1)).delay()
    last = result.get()
    return [quiet.delay(1).get(), AsyncResult(result.parent.id).ready(), last]


@program(1)
def call_asks_for_an_ignored_result():
    return quiet.apply_async((1,), ignore_result=False).get()


@shared_task(ignore_result=True, store_errors_even_if_ignored=True)
def fail_loudly():
    raise ShopError("stored")


@program("FAILURE ShopError('stored')")
def error_of_an_ignored_result():
    return ending(AsyncResult(fail_loudly.delay().id))


@shared_task
def spawn(**options):
    return add.apply_async((1, 2), **options).id


@program([[3], []])
def children():
    results = [spawn.delay(), spawn.delay(add_to_parent=False)]
    for result in results:
        result.get()
    return [[child.get() for child in result.children] for result in results]


@program(3)
def collected_results():
    result = spawn.delay()
    result.get()
    return [value for _, value in result.collect(intermediate=True)][-1]


@shared_task
def spawn_reader():
    return read_request.delay("root_id", "parent_id").id


@program(True)
def child_knows_its_parent():
    parent = spawn_reader.delay()
    return AsyncResult(parent.get()).get() == [parent.id, parent.id]


@shared_task
def wait_for_child(how):
    child = add.delay(1, 2)
    if how == "allowed":
        with allow_join_result():
            return child.get()
    return child.get(disable_sync_subtasks=how == "refused")


@program(["FAILURE RuntimeError", 3, 3])
def task_waits_for_another():
    waiting = wait_for_child.s().set(queue="single")
    return [
        ending_type(waiting.delay("refused")),
        waiting.delay("allowed").get(),
        waiting.delay("enabled").get(),
    ]


@program([[1, 2], None])
def saved_group():
    result = group(echo.s(1), echo.s(2)).delay()
    result.save()
    values = GroupResult.restore(result.id).get()
    result.delete()
    return [values, current_app.backend.restore_group(result.id, cache=False)]


@program([6, 3])
def result_stored_as_a_tuple():
    stored = json.dumps((add.s(1, 2) | add.s(3)).delay().as_tuple())
    result = result_from_tuple(json.loads(stored))
    return [result.get(), result.parent.get()]


@program([[1, 2], [1, 2]])
def callback_for_each_member():
    seen = []
    group(echo.s(1), echo.s(2)).delay().get(callback=lambda _, value: seen.append(value))
    return [sorted(seen), group(echo.s(1), echo.s(2)).delay().join(interval=0.02)]


@program([0, 1, 2, 3])
def threads_wait_for_their_own_results():
    with ThreadPoolExecutor(4) as pool:
        return list(pool.map(lambda number: echo.delay(number).get(), range(4)))


@shared_task(bind=True, base=AbortableTask)
def run_until_aborted(self, log):
    open_gate(log)
    wait_for(self.is_aborted)
    return "aborted"


@program("aborted")
def abortable_task(log):
    result = run_until_aborted.delay(log)
    until(log)
    result.abort()
    return result.get()


class Declined(Exception):
    def __init__(self, *, code):
        super().__init__(f"code {code}")


@shared_task
def raise_unusual(kind):
    errors = {
        "keyword": Declined(code=5),
        "object": ValueError({1}),
        "group": ExceptionGroup("both", [KeyError("a"), ValueError("b")]),
        "stop": StopIteration("empty"),
        "timeout": TimeoutError("slow"),
    }
    raise errors[kind]


@program(["FAILURE"] * 3)
def exceptions_that_json_cannot_rebuild():
    return [ending(raise_unusual.delay(kind)).split()[0] for kind in ("keyword", "object", "group")]


@program(["FAILURE StopIteration('empty')", "FAILURE TimeoutError('slow')"])
def exceptions_that_libraries_catch():
    return [ending(raise_unusual.delay(kind)) for kind in ("stop", "timeout")]


@shared_task(bind=True)
def mark_failed_and_return(self):
    self.update_state(state="REJECTED_BY_BANK", meta={"reason": "limit"})
    return "returned"


@program("SUCCESS 'returned'")
def return_value_replaces_a_custom_state():
    return ending(mark_failed_and_return.delay())


@shared_task(bind=True)
def report_for_job(self, job_id):
    self.update_state(task_id=job_id, state="PROGRESS", meta={"at": datetime(2030, 1, 2)})


@program(["PROGRESS", {"at": datetime(2030, 1, 2)}])
def task_updates_another_id(log):
    report_for_job.delay(log).get()
    return [AsyncResult(log).state, AsyncResult(log).info]


@program(["QUEUED", "SUCCESS 3"])
def caller_stores_a_state_before_the_call(log):
    current_app.backend.store_result(log, None, "QUEUED")
    return [AsyncResult(log).state, ending(add.apply_async((1, 2), task_id=log))]


@program(["children", "date_done", "result", "status", "task_id", "traceback"])
def stored_fields():
    result = add.delay(1, 2)
    result.get()
    return sorted(current_app.backend.get_task_meta(result.id))


@program([3, True])
def result_read_with_the_client_of_the_backend():
    result = add.delay(1, 2)
    result.get()
    key, client = f"celery-task-meta-{result.id}", current_app.backend.client
    return [json.loads(client.get(key))["result"], 0 < client.ttl(key) <= 86400]


@program([b"1", None])
def backend_as_a_key_value_store(log):
    backend = current_app.backend
    backend.set(log, "1")
    value = backend.get(log)
    backend.delete(log)
    return [value, backend.get(log)]


@program([3, 3])
def pickled_results_and_signatures():
    call = pickle.loads(pickle.dumps(add.s(1, 2)))
    result = call.delay()
    return [result.get(), pickle.loads(pickle.dumps(result)).get()]


@program([3])
def callback_of_a_result():
    seen = []
    result = add.delay(1, 2)
    result.then(lambda done: seen.append(done.result))
    result.get()
    return seen


@program(["ShopError", "ShopError", "FAILURE"])
def failure_is_raised_each_time():
    result = fail.delay()
    return [raised(result.get), raised(result.maybe_throw), result.status]


@program(["PENDING"] * 2)
def forgetting_a_chain_forgets_its_parents():
    result = (add.s(1, 2) | add.s(3)).delay()
    result.get()
    ending(result.parent)
    result.forget()
    return [AsyncResult(result.id).state, AsyncResult(result.parent.id).state]
