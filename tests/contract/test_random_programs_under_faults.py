"""Random programs end, and leave nothing behind, despite crashes, outages and interrupted cancellations.

The test delivers each message itself, and a seed chooses the program, the order of the deliveries and the faults.
"""

import itertools
import random
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from unittest.mock import patch

import pytest
import redis
from celery.exceptions import Ignore
from celery.worker import state

import celeriac
from applications import random_programs as programs
from applications.shop import Shop
from celeriac.connections.redis_scripts import ScriptRunner
from celeriac.control import cancelling
from celeriac.errors import CoordinationError, CoordinationUnavailable
from celeriac.flow.messages import decode_stored_message
from celeriac.flow.waits.dependencies import parse_dependency_header_item
from celeriac.message import TaskMessage
from celeriac.message.dependencies import split_event
from celeriac.steps.journals.documents import JournalStore
from celeriac.steps.journals.owned_journal import OwnedJournal
from celeriac.tasks import deferring
from celeriac.worker.revoking import was_revoked_earlier

OUTAGE = CoordinationUnavailable("COORD-001", "the store is down", fix="start it")
KINDS = [*programs.KINDS, *programs.INTERACTIVE_KINDS * 3, "call", "group"]
#: What can happen while a task is being suspended.
FAULTS = ["crash", "unstored head", "unparked", "parked without reply"]
pytestmark = [
    # A blocking task that is suspended in `beside` never starts the other branches.
    pytest.mark.filterwarnings("ignore:coroutine .* was never awaited"),
    pytest.mark.slow,
    pytest.mark.parametrize("coordination_url", ["redis"], indirect=True),
    pytest.mark.sampled(one_in=3),
]


class Storm:
    """Plays the workers, the sweeper and the operator for one program at a time."""

    def __init__(self, shop: Shop) -> None:
        self.shop = shop
        self.chance = random.Random(0)
        #: The messages of dead workers, which the broker has yet to deliver again.
        self.unacked: list = []
        #: Runs once, after a task has stored its suspension and before its message is sent.
        self.before_parking: Callable[[], object] | None = None

    def start(self, program, path):
        return self.shop.app.send_task("programs.blocking", [program, path])

    def deliver(self, fault=None) -> bool:
        """Run the next message, and return whether there was one."""
        message = self.shop.fetch()
        if message is None:
            return False
        if TaskMessage(headers=message.headers).revoked or was_revoked_earlier(self.shop.app, message):
            state.revoked.add(message.headers["id"])
        if fault == "crash" and not message.delivery_info.get("redelivered"):
            message.ack_log_error = lambda *_, **__: self.unacked.append(message)
        with self._disturbing_suspension(fault):
            self.shop.deliver(message)
        return True

    @contextmanager
    def _disturbing_suspension(self, fault) -> Iterator[None]:
        real_write = OwnedJournal.write
        real_forward = deferring.forward

        def write(journal, *args, **changes):
            if fault == "unstored head" and changes.get("state") == "suspended":
                raise OUTAGE
            real_write(journal, *args, **changes)

        def forward(task, message, wait_s):
            if action := self.before_parking:
                self.before_parking = None
                action()
            is_parking = message.after and not wait_s
            if is_parking and fault == "unparked":
                raise OUTAGE
            real_forward(task, message, wait_s)
            if is_parking and fault == "parked without reply":
                raise OUTAGE

        with patch.object(OwnedJournal, "write", write), patch.object(deferring, "forward", forward):
            yield

    def advance(self, fault_rate: float = 0.0) -> bool:
        """Take one step, and return False if everything is waiting for an event."""
        if self.unacked and self.chance.random() < 0.4:
            self.unacked.pop(0).requeue()
        fault = None
        if self.chance.random() < fault_rate:
            fault = self.chance.choice(["crash", *FAULTS])
        if self.deliver(fault) or self.unacked:
            return True
        self.shop.wake()
        context = self.shop.flow.context
        unconfirmed = context.permits.released_unconfirmed_tasks(context.names.prefix)
        self.shop.flow.dispatcher.publish_released_tasks(unconfirmed)
        for stored, message in self.parked():
            if self.shop.flow.dependencies.is_dependency_finished(stored.limit, message):
                self.shop.flow.dispatcher.release_all_parked_tasks(stored.limit)
        return self.deliver(fault)

    def settle(self) -> None:
        while self.advance():
            pass

    def end_waits(self) -> None:
        """Report the awaited events, and let the time pass for the tasks that are parked only briefly."""
        for _, message in self.parked():
            kind, subject = parse_dependency_header_item(message.after[0])
            name, key = split_event(subject)
            if kind == "event" and name == "go":
                celeriac.tell(name, key=key, app=self.shop.app)
            if message.until is not None and message.until < time.time() + 3600:
                self.shop.flow.end_wait(message.id)

    def cancel(self, task_id: str, failing: range = range(0), *, loses_reply: bool = False) -> bool:
        """Cancel a task until that is reported as complete. Return whether one of the `failing` requests was made."""
        numbers = itertools.count()
        real = ScriptRunner.run

        def run(*args, **kwargs):
            if next(numbers) not in failing:
                return real(*args, **kwargs)
            if loses_reply:
                real(*args, **kwargs)
            raise redis.ConnectionError("the server is restarting")

        is_complete = False
        with patch.object(ScriptRunner, "run", run), suppress(CoordinationError):
            is_complete = cancelling.cancel(self.shop.plan, self.shop.app, [task_id]).is_complete
        if not is_complete:
            assert cancelling.cancel(self.shop.plan, self.shop.app, [task_id]).is_complete
        self.shop.flow.overrides.refresh()
        return next(numbers) > failing.start

    def parked(self):
        context = self.shop.flow.context
        return [
            (stored, decode_stored_message(stored.message))
            for stored in context.permits.iter_parked_messages(context.names.prefix)
            if not stored.ticket.startswith("until:")
        ]

    def live_heads(self):
        heads = (slot.head for slot in JournalStore(self.shop.flow.context).all_slots())
        return [head for head in heads if not head.has_ended]

    def leftovers(self):
        blocked = [(message.id, message.after) for _, message in self.parked()]
        return blocked + [(head.task, head.state, head.cause) for head in self.live_heads()]


@pytest.fixture
def storm(tmp_path: Path, coordination_url: str, monkeypatch) -> Iterator[Storm]:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(cancelling.stopping, "_STOP_TIMEOUT_S", 0)
    monkeypatch.setattr(cancelling.stopping, "query_stopping_tasks", lambda *_: {})
    Path("effects").mkdir()
    with closing(Shop(tmp_path, coordination_url)) as shop:
        monkeypatch.setattr(shop.flow.context.late_requests, "add", lambda _: None)  # The command exits.
        for task in shop.app.tasks.values():
            task.__trace__ = None
        yield Storm(shop)


def effects_of(path: str) -> Counter[str]:
    return Counter({file.name: file.stat().st_size for file in Path("effects").glob(f"{path}*")})


def seeds(quick: int, total: int) -> list:
    return [*range(quick), *(pytest.param(seed, marks=pytest.mark.full) for seed in range(quick, total))]


@pytest.mark.parametrize("seed", seeds(3, 20))
def test_a_program_matches_plain_python_despite_faults(storm, seed):
    storm.chance.seed(seed)
    program = programs.generate(seed, 3, KINDS)
    plain = programs.Plain()
    kind, value = programs.complete(programs.outcome_of(programs.interpret(plain, program, "p")))
    result = storm.start(program, "p")
    for _ in range(1000):
        if not storm.advance(fault_rate=0.3):
            if result.ready():
                break
            storm.end_waits()
    if kind == "returned":
        assert result.get(timeout=0) == value
    else:
        assert result.state == "FAILURE"
    assert (effects_of("p"), storm.leftovers()) == (plain.effects, [])


@pytest.mark.parametrize("seed", seeds(6, 80))
def test_a_cancelled_program_leaves_nothing_behind(storm, seed):
    chance = storm.chance
    chance.seed(seed)
    parts = [programs.generate(seed, 3, KINDS), ["receive", 2001, ["work", 2002, 0]]]
    result = storm.start([chance.choice(["guard", "sequence"]), 2003, ["group", 2004, *parts]], "p")
    for _ in range(chance.randint(1, 12)):
        storm.advance(fault_rate=0.6)
    first = chance.randrange(100)

    def cancel():
        storm.cancel(result.id, range(first, first + chance.choice([1, 5, 1000])), loses_reply=seed % 2 == 1)

    storm.before_parking = cancel
    if chance.random() < 0.5:
        storm.advance(fault_rate=0.6)
    if storm.before_parking:
        storm.before_parking = None
        cancel()
    storm.settle()
    assert (result.state, storm.leftovers()) == ("REVOKED", [])


WAITING = ["receive", 2, ["work", 4, 0]]
GUARDED = ["guard", 6, WAITING]


@pytest.mark.parametrize("program", [WAITING, GUARDED], ids=["plain", "guarded"])
@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("moment", ["parking", "sent again", "settled"])
def test_a_child_is_cancelled_after_any_fault_in_its_suspension(storm, program, fault, moment):
    result = storm.start(["call", 8, program], "p")
    storm.deliver()
    if moment == "parking":
        storm.before_parking = lambda: storm.cancel(result.id)
    storm.deliver(fault)
    if storm.unacked:
        storm.unacked.pop().requeue()
        storm.deliver()
    if moment == "settled":
        storm.settle()
    if moment != "parking":
        storm.cancel(result.id)
    storm.settle()
    assert (result.state, storm.leftovers()) == ("REVOKED", [])
    assert effects_of("p-undo").total() == int(program is GUARDED)


def test_a_terminated_first_run_leaves_no_checkpoints(storm):
    def terminate():
        (request,) = (request for request in state.active_requests if request.id == result.id)
        request._announce_revoked("terminated", True, None, False)
        raise Ignore

    result = storm.start(WAITING, "p")
    storm.before_parking = terminate
    storm.deliver()
    assert (result.state, storm.leftovers()) == ("REVOKED", [])


@pytest.mark.full
@pytest.mark.parametrize("root", ["guard", "sequence"])
@pytest.mark.parametrize(("length", "loses_reply"), [(1, True), (1000, False)])
def test_a_cancellation_that_fails_at_any_request_can_be_repeated(
    storm, root, length, loses_reply, is_full_run
):
    program = [root, 12, ["group", 10, GUARDED, ["call", 8, WAITING]]]
    for first in itertools.count(step=1 if is_full_run else 9):
        path = f"p{first}_"
        result = storm.start(program, path)
        storm.settle()
        has_failed = storm.cancel(result.id, range(first, first + length), loses_reply=loses_reply)
        storm.settle()
        assert (result.state, storm.leftovers()) == ("REVOKED", []), f"request {first}"
        assert effects_of(path).total() == 1 + (root == "guard"), f"request {first}"
        if not has_failed:
            break
    assert first > 0
