"""The rows: every way to call a task."""

import asyncio
import os
import uuid
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from functools import cache, partial
from importlib import import_module
from typing import TYPE_CHECKING, Any

import kombu
import sqlalchemy
from celery import Celery, Signature, chain, chord, current_app, current_task, group
from django.db import transaction

import celeriac
from celeriac.errors import CeleriacError, NotNow, ScheduleError

if TYPE_CHECKING:
    from calls.cells import Call


@dataclass(frozen=True)
class Way:
    """One way to call a task.

    Attributes:
        title: Its name in the manual.
        send: Makes a call.
        place: Where `send` runs: in the "sender", in a "thread" of it, in a "task", or in a sender that is
            "offline", because it cannot reach the broker.
        first_attempt: Ends a call's first attempt, for the rows that are about the next attempt.
        function: The kind of function that the task has. See `app.define`.
        task_options: Further options of the task's decorator.
        retry: The task's `retry` in the plan, unless the column has one.
    """

    name: str
    title: str
    send: Callable[[Call], object]
    place: str = "sender"
    first_attempt: Callable[[Any], object] | None = None
    function: str = "plain"
    task_options: dict[str, Any] = field(default_factory=dict)
    retry: str | None = None


class NeedsReplay(Exception):
    """The driver replays the dead letters that have this exception."""


def noop() -> Signature:
    return current_app.tasks["calls.noop"].si()


def failing() -> Signature:
    return current_app.tasks["calls.fail"].si()


@cache
def database() -> sqlalchemy.Engine:
    return sqlalchemy.create_engine("sqlite:///shop.db", connect_args={"timeout": 60})


@contextmanager
def in_outbox() -> Iterator[None]:
    with database().begin() as connection, celeriac.outbox(connection):
        yield


@cache
def stock_app() -> Celery:
    """Return an app that has no plan."""
    app = Celery("stock", broker=os.environ["CALLS_BROKER"], set_as_current=False)
    app.conf.broker_transport_options = current_app.conf.broker_transport_options
    return app


def delay(call: Call) -> None:
    call.task.delay(call.item)


def send(call: Call, **options: Any) -> None:
    call.task.apply_async([call.item], **options)


def with_connection(call: Call) -> None:
    with current_app.connection_for_write() as connection:
        send(call, connection=connection)


def after_event(call: Call) -> None:
    key = uuid.uuid4().hex
    celeriac.wait_for("ready", key=key, then=call.signature, timeout="1h")
    celeriac.tell("ready", key=key)


def from_stock_celery(call: Call) -> None:
    name = call.cell.name if call.cell.column.name == "max_length" else "default"
    queue = kombu.Queue(name, kombu.Exchange(""), routing_key=name, no_declare=True)
    stock_app().send_task(call.signature.task, [call.item], queue=queue)


def apply(call: Call) -> None:
    result = call.task.apply([call.item])
    if isinstance(result.result, CeleriacError):
        raise result.result


def schedule(name: str, task: str, arguments: list[Any]) -> None:
    """Have beat send one call soon."""
    for seconds in (2, 10):
        at = datetime.now(UTC) + timedelta(seconds=seconds)
        try:
            celeriac.Operator(current_app).set_schedule(
                name, celeriac.Schedule(task=task, at=at, args=arguments)
            )
        except ScheduleError:
            if datetime.now(UTC) < at - timedelta(seconds=1):
                raise
        else:
            return
    raise TimeoutError(f"the time of {name} has passed twice")


def through_outbox(call: Call) -> None:
    with in_outbox():
        delay(call)


def in_django_transaction(call: Call) -> None:
    with transaction.atomic():
        delay(call)


def enqueue(call: Call) -> None:
    getattr(import_module("calls.app"), call.cell.name).enqueue(call.item)


def raising(error: type[Exception]) -> Callable[[Any], object]:
    def first_attempt(_: Any) -> None:
        raise error

    return first_attempt


def retry_uncounted(task: Any) -> None:
    task.request.retries -= 1
    raise task.retry(countdown=0)


def retry_in_outbox(task: Any) -> None:
    with in_outbox():
        raise task.retry(countdown=0)


def retry_uncounted_in_outbox(task: Any) -> None:
    with in_outbox():
        retry_uncounted(task)


def defer(_: Any) -> None:
    raise NotNow("SHOP-001", "not yet", wait=timedelta(milliseconds=100))


def poll(_: Any) -> None:
    celeriac.poll("job", bool, every="100ms")


def soon() -> datetime:
    return datetime.now(UTC) + timedelta(seconds=1)


WAYS = (
    Way("delay", "`delay()`", delay),
    Way("adelay", "`adelay()`", lambda call: asyncio.run(call.task.adelay(call.item)), function="typed"),
    Way("child", "`delay()` inside a task", delay, place="task"),
    Way("countdown", "A call with `countdown`", partial(send, countdown=0.5)),
    Way("eta", "A call with `eta`", lambda call: send(call, eta=soon())),
    Way("task_id", "A call with `task_id`", lambda call: send(call, task_id=str(uuid.uuid4()))),
    Way("with_link", "A call with `link`", lambda call: send(call, link=noop())),
    Way("with_link_error", "A call with `link_error`", lambda call: send(call, link_error=noop())),
    Way("after", "A call with `after`", lambda call: send(call, after=[noop().delay()])),
    Way("wait_for", "The `then` of `wait_for`", after_event),
    Way("own_key", "A call with `key`", partial(send, key="chosen")),
    Way(
        "own_options",
        "A call with its own `queue`, `priority`, `expires`, time limits or `ignore_result`",
        partial(
            send,
            queue="default",
            priority=2,
            expires=7200,
            time_limit=90,
            soft_time_limit=60,
            ignore_result=False,
        ),
    ),
    Way(
        "other_options",
        "A call with `headers`, `shadow`, `serializer` or `compression`",
        partial(send, headers={"tenant": "north"}, shadow="shown", serializer="json", compression="gzip"),
    ),
    Way("connection", "A call with its own `connection`", with_connection),
    Way("send_task", "`send_task`", lambda call: current_app.send_task(call.signature.task, [call.item])),
    Way("stock", "A call from stock Celery", from_stock_celery),
    Way("send_many", "`send_many`", lambda call: celeriac.send_many([call.signature, noop()])),
    Way("outbox", "A call inside `outbox()`", through_outbox),
    Way("atomic", "A call inside Django's `atomic()`", in_django_transaction),
    Way("spool", "A spooled call", delay, place="offline"),
    Way(
        "beat",
        "A run that beat sends",
        lambda call: schedule(uuid.uuid4().hex, call.signature.task, [call.item]),
    ),
    Way("django", "`enqueue()` of `django.tasks`", enqueue, function="django"),
    Way("chain_first", "A chain's first step", lambda call: chain(call.signature, noop()).delay()),
    Way("chain_middle", "A chain's middle step", lambda call: chain(noop(), call.signature, noop()).delay()),
    Way("chain_last", "A chain's last step", lambda call: chain(noop(), call.signature).delay()),
    Way("group", "A member of a group", lambda call: group(call.signature, noop()).delay()),
    Way(
        "chord_header", "A chord's header task", lambda call: chord([call.signature, noop()], noop()).delay()
    ),
    Way("chord_body", "A chord's body", lambda call: chord([noop(), noop()], call.signature).delay()),
    Way("link", "A task's only `link` callback", lambda call: noop().apply_async(link=call.signature)),
    Way(
        "links",
        "One of several `link` callbacks",
        lambda call: noop().apply_async(link=[call.signature, noop()]),
    ),
    Way("errback", "An immutable errback", lambda call: failing().apply_async(link_error=call.signature)),
    Way(
        "bound_errback",
        "An immutable errback with `bind=True`",
        lambda call: failing().apply_async(link_error=call.signature),
        function="bound",
    ),
    Way(
        "error_handler",
        "An errback that takes `(request, exc, traceback)`",
        lambda call: failing().apply_async(
            link_error=current_app.signature(call.signature.task, [call.item])
        ),
        function="handler",
    ),
    Way(
        "replace",
        "A replacement from `replace()`",
        lambda call: current_task.replace(call.signature),
        place="task",
    ),
    Way("call", "`celeriac.call`", lambda call: celeriac.call("child", call.signature), place="task"),
    Way("map", "An item of `map`", lambda call: call.task.map([call.item]).delay()),
    Way("starmap", "An item of `starmap`", lambda call: call.task.starmap([[call.item]]).delay()),
    Way("chunks", "An item of `chunks`", lambda call: call.task.chunks([[call.item]], 1).apply_async()),
    Way("apply", "`apply()` inside a task", apply, place="task"),
    Way("apply_outside", "`apply()` outside a worker", apply, place="thread"),
    Way("function", "A plain function call", lambda call: call.task(call.item), place="task"),
    Way(
        "policy_retry",
        "A retry by the policy",
        delay,
        first_attempt=raising(ConnectionError),
        retry='{ backoff = "10ms", on = ["ConnectionError"] }',
    ),
    Way("own_retry", "`self.retry()`", delay, first_attempt=lambda task: task.retry(countdown=0)),
    Way(
        "autoretry",
        "A retry by `autoretry_for`",
        delay,
        first_attempt=raising(TimeoutError),
        task_options={"autoretry_for": (TimeoutError,), "default_retry_delay": 0},
    ),
    Way("uncounted_retry", "A retry that lowers its count", delay, first_attempt=retry_uncounted),
    Way("outbox_retry", "A retry inside `outbox()`", delay, first_attempt=retry_in_outbox),
    Way(
        "uncounted_outbox_retry",
        "A retry that lowers its count inside `outbox()`",
        delay,
        first_attempt=retry_uncounted_in_outbox,
    ),
    Way("deferral", "A run after `NotNow`", delay, first_attempt=defer),
    Way("poll", "A run after a round of `poll`", delay, first_attempt=poll),
    Way("replay", "A replayed dead letter", delay, first_attempt=raising(NeedsReplay)),
)
