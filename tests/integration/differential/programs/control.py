"""Revoking, inspecting and limiting tasks in running workers."""

import os
import signal
import time
from contextlib import closing, suppress

from celery import chord, current_app, group, shared_task, uuid
from celery.exceptions import Reject
from effects import note, open_gate, until

from programs.table import arrive, ending, ending_type, program, sent_in_time, wait_for
from programs.tasks import add, echo, hold, record, record_error

#: Wait until both workers have replied.
REPLIES = {"reply": True, "limit": 2, "timeout": 120}


def inspect():
    return current_app.control.inspect(limit=2, timeout=120)


def revoked_id():
    task_id = uuid()
    current_app.control.revoke(task_id, **REPLIES)
    return task_id


@program([{"ok": "pong"}] * 2)
def ping():
    return list(inspect().ping().values())


@program([True, True])
def registered_tasks():
    return ["programs.tasks.add" in names for names in inspect().registered().values()]


@program([["programs.tasks.hold", ["control.active_task"]]])
def active_task(log):
    result = hold.delay(log)
    until(f"{log}-started")
    found = []
    while not found:
        found = [task for tasks in inspect().active().values() for task in tasks if task["id"] == result.id]
    open_gate(log)
    return [[task["name"], task["args"]] for task in found]


@program("REVOKED TaskRevokedError")
def call_revoked_before_it_is_sent(log):
    return ending_type(record.apply_async(("ran", log), task_id=revoked_id()))


@program("REVOKED TaskRevokedError")
def delayed_call_is_revoked(log):
    result = record.apply_async(("ran", log), countdown=3600)
    result.revoke()
    return ending_type(result)


@program(["REVOKED TaskRevokedError"] * 2)
def group_is_revoked(log):
    result = group(record.s("ran", log), record.s("ran", log)).apply_async(countdown=3600)
    result.revoke()
    return [ending_type(member) for member in result.results]


@program(effects=["first"])
def revoked_step_stops_a_chain(log):
    revoked = record.si("revoked", log).set(task_id=revoked_id())
    (record.si("first", log) | revoked | record.si("last", log)).delay()


@program("FAILURE ChordError")
def revoked_member_fails_a_chord(log):
    return ending_type(chord([echo.s(1), echo.s(2).set(task_id=revoked_id())], record.s(log)).delay())


@program("SUCCESS 3")
def revoking_a_finished_call_keeps_its_result():
    result = add.delay(1, 2)
    result.get()
    current_app.control.revoke(result.id, **REPLIES)
    return ending(current_app.AsyncResult(result.id))


@shared_task
def finish_anyway(log):
    open_gate(f"{log}-started")
    until(log)
    note(log, "finished")


@program(effects=["finished"])
def revoking_lets_a_running_task_finish(log):
    result = finish_anyway.delay(log)
    until(f"{log}-started")
    current_app.control.revoke(result.id, **REPLIES)
    open_gate(log)


@shared_task(rate_limit="5/s")
def limited():
    return time.time()


@program(True)
def rate_limit_spaces_calls():
    sent_at = time.time()
    return max(group(limited.s() for _ in range(4)).delay().get()) >= sent_at + 0.5


@shared_task(bind=True)
def hang(self, deadline):
    if arrive(self, deadline):
        until("never")


@program("FAILURE TimeLimitExceeded", alone=True)
def hard_limit():
    return ending_type(
        sent_in_time(lambda seconds, deadline: hang.apply_async((deadline,), time_limit=seconds))
    )


@shared_task
def crash(log):
    note(log, "ran")
    os.kill(os.getpid(), signal.SIGKILL)


@program("FAILURE WorkerLostError", effects=["ran", "crash raised WorkerLostError"], alone=True)
def killed_task_is_not_repeated(log):
    return ending_type(crash.apply_async((log,), link_error=record_error.s(log)))


@program("REVOKED TaskRevokedError", alone=True)
def running_task_is_terminated(log):
    result = hold.delay(log)
    until(f"{log}-started")
    wait_for(lambda: result.id in str(inspect().active()))
    result.revoke(terminate=True)
    return ending_type(result)


@shared_task(bind=True)
def poll_forever(self):
    raise self.retry(countdown=3600)


@program("REVOKED TaskRevokedError")
def waiting_retry_is_revoked():
    result = poll_forever.delay()
    wait_for(lambda: result.state == "RETRY")
    result.revoke()
    return ending_type(result)


@shared_task(acks_late=True)
def reject(log):
    note(log, "ran")
    raise Reject("malformed", requeue=False)


@program(effects=["ran"])
def rejected_task_is_not_repeated(log):
    reject.delay(log)


@program([3, 3, 0])
def queue_is_counted_and_purged(log):
    for _ in range(3):
        record.apply_async(("ran", log), queue="counted")
    with current_app.connection_for_write() as connection:
        channel = connection.default_channel
        waiting = channel.queue_declare("counted", passive=True).message_count
        return [waiting, channel.queue_purge("counted"), channel.queue_purge("counted")]


@program({"order": 7})
def own_messages_on_the_connection_of_the_app():
    with current_app.connection_for_write() as connection, closing(connection.SimpleQueue("inbox")) as inbox:
        inbox.put({"order": 7})
        message = inbox.get(timeout=120)
        message.ack()
        return message.payload


@program(effects=["urgent", "normal", "bulk"])
def worker_starts_on_a_queue_with_priorities(log):
    for name, priority in (("bulk", 9), ("normal", 3), ("urgent", 0)):
        record.apply_async((name, log), queue="backlog", priority=priority)
    (single,) = (name for name in inspect().ping() if name.startswith("single"))
    current_app.control.add_consumer("backlog", destination=[single])


@shared_task(bind=True)
def announce(self):
    self.send_event("task-progress", percent=50)


@program(50)
def custom_event():
    seen = []
    with current_app.connection_for_read() as connection:
        receiver = current_app.events.Receiver(connection, handlers={"task-progress": seen.append})
        with receiver.consumer_context() as (listening, _, _):
            while not seen:
                announce.delay().get()
                with suppress(TimeoutError):
                    listening.drain_events(timeout=1)
    return seen[0]["percent"]
