"""Drives a worker of `application` through one scenario, and prints what it observed as JSON.

python scenarios.py SCENARIO WORKER_COMMAND...
"""

import datetime
import json
import os
import signal
import subprocess
import sys
import threading
import time
import uuid

import psutil
from application import app, early, errback, late, observing, select, stored_state
from effects import FOLDER, notes, open_gate

WITHIN_S = 90
SEEN = {}


def eventually(condition):
    give_up_at = time.monotonic() + WITHIN_S
    while not (answer := condition()):
        if time.monotonic() > give_up_at:
            raise TimeoutError(f"after {json.dumps(SEEN, default=repr)}")
        time.sleep(0.02)
    return answer


class Worker:
    """The worker under test, and a monitor of its events."""

    def __init__(self, command):
        self.events, self.sent, self.early_events = [], [], []
        listening = threading.Event()
        threading.Thread(target=self._listen, args=(listening,), daemon=True).start()
        listening.wait()
        with (FOLDER / "worker.log").open("ab") as log:
            self.process = subprocess.Popen(command, stdout=log, stderr=log, start_new_session=True)
        eventually(lambda: "ready" in notes("worker"))

    def _listen(self, listening):
        with app.connection_for_read() as first:
            receiver = app.events.Receiver(first, handlers={"*": self._on_event})
            with receiver.consumer_context() as (connection, _, _):
                listening.set()
                while True:
                    connection.drain_events()

    def _on_event(self, event):
        if event["type"] == "task-succeeded" and stored_state(event["uuid"]) == "PENDING":
            self.early_events.append(event["uuid"])
        self.events.append(event)

    def event_types(self, task_id):
        return [event["type"].removeprefix("task-") for event in self.events if event.get("uuid") == task_id]

    def send(self, task, name, action=None, *args, **options):
        """Send a task whose id is `name`. Everything about it is observed at the end of the scenario."""
        self.sent.append(name)
        return task.apply_async((action or name, *args), task_id=name, **options)

    def start(self, task, name, *args, **options):
        """Send a task, and return the process in which it has started."""
        self.send(task, name, *args, **options)
        eventually(lambda: "started" in notes(name))
        self.wait_for(name, "started")
        return next(pid for task_id, pid in notes("pids") if task_id == name)

    def wait_for(self, name, *event_types):
        eventually(
            lambda: set(event_types or ("succeeded", "failed", "revoked")) & set(self.event_types(name))
        )

    def run(self, task, name, *args, **options):
        self.send(task, name, *args, **options)
        self.wait_for(name)

    def inspect(self, command, *args, **options):
        inspect = app.control.inspect(timeout=WITHIN_S, limit=1)
        (reply,) = getattr(inspect, command)(*args, **options).values()
        return reply

    def control(self, command, *args, **options):
        (reply,) = getattr(app.control, command)(*args, reply=True, timeout=WITHIN_S, limit=1, **options)
        return next(iter(reply.values()))

    def active(self, count, **options):
        return eventually(lambda: len(tasks := self.inspect("active", **options)) == count and tasks)

    def finish(self, number=signal.SIGTERM):
        """Stop the worker, wait for its last event, and record what happened to every task."""
        if number and self.process.poll() is None:
            self.process.send_signal(number)
        SEEN["exit code"] = self.process.wait(WITHIN_S)
        with app.events.default_dispatcher() as dispatcher:
            dispatcher.send("scenario-ended")
        eventually(lambda: any(event["type"] == "scenario-ended" for event in self.events))
        for name in self.sent:
            result = app.AsyncResult(name)
            value = (
                type(result.result).__name__ if isinstance(result.result, BaseException) else result.result
            )
            SEEN[f"{name}: result"] = [result.state, value]
            SEEN[f"{name}: events"] = sorted(self.event_types(name))
            SEEN[f"{name}: calls"] = sorted(notes(name))
        SEEN["events before their results"] = self.early_events
        SEEN["processes that sent events"] = {event["pid"] for event in self.events[:-1]} == {
            self.process.pid
        }


def outcomes(worker):
    for name in ("succeed", "fail", "retry", "reject", "unserializable", "describe", "fail at length"):
        worker.run(late, name)
    worker.send(late, "ignore")
    eventually(lambda: any("postrun" in text for text in notes("ignore")))
    worker.run(late, "with errback", "fail", link_error=errback.s())
    worker.run(late, "expired", "succeed", expires=datetime.datetime(2000, 1, 1, tzinfo=datetime.UTC))
    worker.finish()
    SEEN["order of calls"] = [notes(name) for name in ("succeed", "fail", "retry")]
    SEEN["order of events"] = [worker.event_types(name) for name in ("succeed", "fail")]
    SEEN["worker signals"], SEEN["exit codes"] = sorted(notes("worker")), notes("exits")
    SEEN["pool class"] = notes("pool")


def batches(worker):
    """No signal handler is connected here, so Celeriac writes results in batches."""
    for name in ("succeed", "fail", "retry"):
        worker.run(observing, name)
    worker.run(late, "update_state")
    worker.start(late, "blocker", "wait")
    for number in range(40):
        worker.send(early if number % 2 else observing, f"short {number}", "succeed")
    worker.send(early, "crash after short tasks", "segfault")
    for number in range(40, 80):
        worker.send(late, f"short {number}", "succeed")
    open_gate("blocker")
    worker.wait_for("crash after short tasks")
    eventually(lambda: all(stored_state(f"short {number}") == "SUCCESS" for number in range(80)))
    worker.finish()
    # A late ack can be lost if the process dies within 20 ms, and prefork repeats a task that crashes very quickly.
    for name in ("crash after short tasks", *(f"short {number}" for number in range(0, 40, 2))):
        for kind in ("events", "calls"):
            SEEN[f"{name}: {kind}"] = sorted(set(SEEN[f"{name}: {kind}"]))


def limits(worker):
    worker.send(late, "soft", "wait", soft_time_limit=3)
    worker.send(late, "soft caught", "catch soft", soft_time_limit=3)
    worker.send(late, "hard", "clean up slowly", time_limit=3)
    worker.send(late, "hard in pickle", "gil", time_limit=3, serializer="pickle")
    worker.send(late, "hard with the GIL", "gil", time_limit=3)
    worker.send(late, "hard swallowed", "catch all", time_limit=3)
    for name in worker.sent:
        worker.wait_for(name)
    open_gate("hard with the GIL")
    open_gate("hard in pickle")
    worker.wait_for("hard swallowed", "failed")
    worker.finish()
    # Within the 100 ms before SIGKILL, a process may or may not get to these.
    for name in ("hard: calls", "hard in pickle: events", "hard swallowed: result", "hard swallowed: events"):
        del SEEN[name]


def crashes(worker):
    for name in ("segfault", "exit 0 in C", "sys.exit"):
        worker.start(early, name, kwargs={"after": name})
        open_gate(name)
    worker.start(late, "crash once", kwargs={"after": "crash once"})
    open_gate("crash once")
    for name in ("SIGTERM", "SIGHUP", "SIGQUIT", "SIGUSR1"):
        os.kill(worker.start(early, name, "wait"), getattr(signal, name))
    for name in worker.sent:
        worker.wait_for(name)
    worker.finish()
    SEEN["exit codes after signals"] = sorted(code for code in notes("exits") if code < 0)


def inspection(worker):
    arguments = (uuid.UUID(int=1),)
    worker.start(late, "typed", "wait", *arguments, kwargs={"since": datetime.datetime(2026, 1, 1)})
    worker.start(early, "busy", "gil", 1, argsrepr="hidden", serializer="pickle")
    worker.start(late, "cyclic", "cycle", {"name": "tree"})
    eventually(lambda: "linked" in notes("cyclic"))
    pids = dict(notes("pids"))
    for safe in (False, True):
        for task in worker.active(3, safe=safe):
            task["worker_pid"], task["time_start"] = (
                task["worker_pid"] == pids[task["id"]],
                bool(task["time_start"]),
            )
            del task["hostname"]
            task["delivery_info"] = task["delivery_info"]["routing_key"]
            SEEN[f"active {task['id']}, safe={safe}"] = task
    SEEN["query_task"] = {
        key: value[0] for key, value in worker.inspect("query_task", "busy", "other").items()
    }
    SEEN["reserved"] = worker.inspect("reserved")
    stats = worker.inspect("stats")
    SEEN["stats"] = [
        stats["total"],
        stats["prefetch_count"],
        sorted(stats["pool"]["processes"]) == sorted(pids.values()),
    ]
    SEEN["stats of the pool"] = sorted(stats["pool"])
    SEEN["stats of pipe writes"] = type(stats["pool"]["writes"]).__name__
    SEEN["queues"] = [queue["name"] for queue in worker.inspect("active_queues")]
    # A process that holds the GIL reads none of these, and must not block the worker.
    for number in range(400):
        app.control.broadcast(
            "revoke", {"task_id": [f"{number}-" + "x" * 500]}, destination=[worker_name(worker)]
        )
    SEEN["revoked"] = len(worker.inspect("revoked"))
    SEEN["heartbeat"] = eventually(lambda: any(event.get("active") == 3 for event in worker.events))
    for name in worker.sent:
        open_gate(name)
        worker.wait_for(name)
    worker.finish()


def worker_name(worker):
    return worker.events[0]["hostname"]


def termination(worker):
    worker.start(late, "slow cleanup", "clean up slowly")
    SEEN["reply"] = worker.control("revoke", "slow cleanup", terminate=True)
    eventually(lambda: "cleaning up" in notes("slow cleanup"))
    SEEN["during cleanup"] = [stored_state("slow cleanup"), worker.inspect("active")]
    for name, action, number in (("kill", "gil", "SIGKILL"), ("usr1", "wait", "SIGUSR1")):
        worker.start(late, name, action)
        worker.active(1)
        worker.control("revoke", name, terminate=True, signal=number)
    worker.wait_for("usr1", "failed")
    worker.start(late, "stamped", "gil", stamped_headers=["team"], team="red")
    worker.active(1)
    worker.control("revoke_by_stamped_headers", {"team": "red"}, terminate=True, signal="SIGKILL")
    # Without a destination, the revocation would be stored, and would spare a call that is sent after it.
    worker.control("revoke", "revoked before sending", destination=[worker_name(worker)])
    worker.run(late, "revoked before sending", "succeed")
    time.sleep(3.5)
    for gate in ("cleaned", "kill", "stamped"):
        open_gate(gate)
    eventually(lambda: notes("exits"))
    SEEN["exit code after termination"] = notes("exits")
    worker.finish()
    # The main process stores REVOKED while the task stores its failure, and the later one wins.
    SEEN["usr1: result"] = SEEN["usr1: result"][0] in ("REVOKED", "FAILURE")


def reconfiguration(worker):
    worker.run(late, "late handler", "succeed")
    worker.sent.clear()
    SEEN["late handler is called"] = len(notes("late handler"))
    SEEN["process of a task_received handler"] = sorted(notes("late handler"))
    worker.control("add_consumer", "extra")
    worker.run(late, "added queue", "succeed", queue="extra")
    worker.control("pool_grow", 1)
    # Slots apply a command between two tasks, so each change is followed by tasks that it does not affect.
    worker.control("rate_limit", "early", "2/s")
    for number in range(3):
        worker.start(late, f"parallel {number}", "wait")
    for number in range(3):
        open_gate(f"parallel {number}")
        worker.wait_for(f"parallel {number}")
    worker.control("time_limit", "late", soft=1)
    for number in range(3):
        worker.send(early, f"limited {number}", "succeed")
    for name in worker.sent:
        worker.wait_for(name)
    starts = [event["timestamp"] for event in worker.events if event["type"] == "task-started"][-3:]
    SEEN["rate limit holds"] = max(starts) - min(starts) > 0.4
    worker.start(late, "changed limit", "wait")
    if os.environ["SYSTEM"] == "stock":
        time.sleep(3)
        open_gate("changed limit")
    worker.wait_for("changed limit")
    worker.sent.remove("changed limit")
    SEEN["task under a changed time limit"] = stored_state("changed limit")
    worker.finish(signal.SIGINT)
    SEEN["SIGINT handler"] = "sigint" in notes("worker")
    for name in worker.sent:
        SEEN[f"{name}: calls"] = [text for text in SEEN[f"{name}: calls"] if not text.startswith("received")]


def delays(worker):
    late.apply_async(("succeed",), countdown=600, task_id="later")
    worker.run(late, "succeed")
    SEEN["tasks that wait in the worker"] = len(worker.inspect("scheduled"))
    for number in range(60):
        late.apply_async(("succeed",), countdown=1, task_id=f"short {number}")
    for number in range(3):
        worker.send(late, f"long {number}", "wait", countdown=1)
    SEEN["running at once"] = len(worker.active(3)) if eventually(lambda: all(map(notes, worker.sent))) else 0
    for name in worker.sent:
        open_gate(name)
    eventually(lambda: all(stored_state(f"short {number}") == "SUCCESS" for number in range(60)))
    worker.finish()


def warm_shutdown(worker):
    worker.start(late, "late ack", "wait")
    worker.start(early, "early ack", "gil")
    worker.process.terminate()
    eventually(lambda: any(event["type"] == "worker-offline" for event in worker.events))
    late.apply_async(("succeed",), task_id="too late")
    for name in worker.sent:
        open_gate(name)
    worker.finish(None)
    SEEN["sent during the shutdown"] = notes("too late")
    SEEN["exit codes"] = notes("exits")


def cold_shutdown(worker):
    worker.start(late, "late ack", "wait")
    worker.start(early, "early ack", "wait")
    worker.active(2)
    worker.finish(signal.SIGQUIT)


def group_shutdown(worker):
    worker.start(early, "running", "wait")
    worker.active(1)
    os.killpg(worker.process.pid, signal.SIGTERM)
    eventually(lambda: any(event["type"] == "worker-offline" for event in worker.events))
    open_gate("running")
    worker.sent.clear()
    worker.finish(None)
    SEEN["SIGTERM to the process group"] = stored_state("running") == "SUCCESS"


def killed_main_process(worker):
    child = psutil.Process(worker.start(late, "orphan", "gil"))
    worker.process.kill()
    eventually(lambda: not child.is_running() or child.status() == psutil.STATUS_ZOMBIE)
    open_gate("orphan")
    SEEN["calls"] = notes("orphan")


def recycling(worker):
    for number in range(230):
        worker.send(late, f"task {number}", "fail" if number in (99, 199, 229) else "succeed")
    worker.wait_for("task 229")
    worker.finish()
    SEEN["exit codes"], SEEN["reported to Sentry"] = notes("exits"), notes("sentry")


def django(worker):
    results = [select.delay(number) for number in range(260)]
    eventually(lambda: all(stored_state(result.id) != "PENDING" for result in reversed(results)))
    rows = [result.result for result in results if result.successful()]
    SEEN["own rows"] = [row[0] for row in rows] == list(range(260))
    SEEN["each session has one process"] = len({row[1] for row in rows}) == len(
        {tuple(row[1:]) for row in rows}
    )
    worker.finish()


if __name__ == "__main__":
    globals()[sys.argv[1]](Worker(sys.argv[2:]))
    (FOLDER / "seen.json").write_text(json.dumps(SEEN, default=repr))
    os._exit(0)
