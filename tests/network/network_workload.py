"""The tasks of the network test, and the web process that sends them and waits for their results.

Every process appends what it does to one history file, with the machine's monotonic time.
"""

import asyncio
import fcntl
import itertools
import json
import os
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

from celery import shared_task, signals

import celeriac
from celeriac.errors import CeleriacError, CoordinationUnavailable, StreamTimeout

SHARED = Path(os.environ["NETWORK_TEST_FOLDER"])
HOST = os.environ["NETWORK_TEST_HOST"]


def note(what: str, call: Any = None, **details: Any) -> None:
    line = json.dumps({"at": time.monotonic(), "host": HOST, "what": what, "call": call, **details})
    with (SHARED / "history").open("a") as history:
        history.write(line + "\n")


@shared_task(name="plain", bind=True)
def plain(self, call: str) -> str:
    note("ran", call, task_id=self.request.id)
    return call


@shared_task(name="limited")
def limited(call: str) -> None:
    """Run under `concurrency = 1`, and keep running for as long as a fault affects this host."""
    with (SHARED / "limit").open("a") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            note("overlapped", call)
        note("began", call)
        time.sleep(0.3)
        while (SHARED / f"faulty-{HOST}").exists():
            time.sleep(0.1)
        note("ran", call)


@signals.task_prerun.connect
def remember_start(task: Any, **_: Any) -> None:
    task.request.began_at = time.monotonic()


@shared_task(name="resumable", bind=True)
def resumable(self, call: str) -> None:
    celeriac.step("first", note, "stepped", call, since=self.request.began_at)
    note("stored", call)
    celeriac.for_each("items", range(3), lambda item: note("item", call, item=item))
    celeriac.sleep("settle", "500ms")
    note("ran", call)


@shared_task(name="streamed")
def streamed(call: str, words: int = 3) -> None:
    note("streaming", call)
    for word in range(words):
        celeriac.write_stream(word)
        time.sleep(0.1)
    celeriac.correct_cost(tokens=2)
    note("ran", call)


@shared_task(name="tick", bind=True)
def tick(self) -> None:
    note("ticked", self.request.id)


@signals.after_task_publish.connect
def note_scheduled_task(sender: str, **_: Any) -> None:
    if sender == "tick" and HOST.startswith("beat"):
        note("scheduled")


def send_repeatedly(kind: str, every_s: float, send: Callable[[str], Any]) -> None:
    for number in itertools.count():
        if (SHARED / "stop").exists():
            note("stopped", kind)
            return
        call = f"{kind}-{os.getpid()}-{number}"
        try:
            result = send(call)
        except celeriac.NotSent as error:
            note("refused" if error.sent_nothing else "doubtful", call)
        except CeleriacError as error:
            note("doubtful", call, error=repr(error))
        else:
            note("accepted", call)
            if kind == "awaited":
                wait_for_result(call, result)
            elif kind == "streamed":
                threading.Thread(target=follow_stream, args=(call, result.id, bool(number % 2))).start()
        time.sleep(every_s)


def wait_for_result(call: str, result: Any) -> None:
    started_at = time.monotonic()
    try:
        note("received", call, value=result.get(timeout=2))
    except Exception as error:
        note("gave up", call, error=type(error).__name__, waited_s=time.monotonic() - started_at)


def follow_stream(call: str, task_id: str, is_async: bool) -> None:
    reader, told = celeriac.read_stream(task_id, timeout=60), []

    async def collect() -> list[celeriac.StreamEvent]:
        return [event async for event in reader.aevents()]

    with suppress(StreamTimeout, CoordinationUnavailable):
        for kind, _, value in asyncio.run(collect()) if is_async else reader.events():
            told = [] if kind == "restarted" else [*told, value if kind == "value" else kind]
        note("followed", call, told=told)


def run_web_process() -> None:
    import sqlalchemy

    celeriac.create_app().set_default()
    engine = sqlalchemy.create_engine(f"sqlite:///{SHARED}/shop.db", connect_args={"timeout": 120})

    def send_through_outbox(call: str) -> None:
        with engine.begin() as connection, celeriac.outbox(connection):
            plain.delay(call)

    senders = {
        "plain": (0.6, plain.delay),
        "awaited": (0.6, plain.delay),
        "delayed": (2.0, lambda call: plain.apply_async((call,), countdown=1)),
        "limited": (2.0, limited.delay),
        "resumable": (2.0, resumable.delay),
        "streamed": (3.0, streamed.delay),
        "outbox": (2.0, send_through_outbox),
    }
    for kind, (every_s, send) in senders.items():
        threading.Thread(target=send_repeatedly, args=(kind, every_s, send)).start()
    # The interpreter starts no threads once the main one has ended, and the outbox needs one.
    threading.Event().wait()
