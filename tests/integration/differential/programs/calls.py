"""Calling a task: its arguments, its route, its callbacks and its time."""

import json
import os
import time
import uuid
from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta
from datetime import time as time_of_day
from decimal import Decimal
from enum import IntEnum, StrEnum
from fractions import Fraction
from zoneinfo import ZoneInfo

from celery import Celery, current_app, shared_task, signals, signature
from celery.exceptions import SoftTimeLimitExceeded
from effects import note, notes, until
from kombu import serialization
from kombu.utils.json import register_type
from pydantic import BaseModel

from programs.table import AnyOrder, arrive, ending, ending_type, program, raised, sent_in_time, wait_for
from programs.tasks import add, arguments, echo, fail, read_queue, read_request, record, record_error

register_type(Fraction, "fraction", str, Fraction)
serialization.register(
    "reversed",
    lambda value: json.dumps(value)[::-1],
    lambda text: json.loads(text[::-1]),
    content_type="application/x-reversed",
)


@shared_task
def describe(*values):
    return [repr(value) for value in values]


@program(5)
def delay():
    return add.delay(2, 3).get()


@program([[1], {"size": 2}])
def positional_and_keyword_arguments():
    return arguments.apply_async([1], {"size": 2}).get()


@program([[], {"queue": "q", "countdown": 900, "expires": -1, "task_id": "t", "key": 1, "on_commit": 2}])
def keywords_named_like_options():
    return arguments.delay(queue="q", countdown=900, expires=-1, task_id="t", key=1, on_commit=2).get()


@program([5, 5])
def direct_call():
    return [add(2, 3), add.run(2, 3)]


@program(5)
def send_by_name():
    return current_app.send_task("programs.tasks.add", (2,), {"y": 3}).get()


@program(5)
def signature_by_name():
    return signature("programs.tasks.add", args=(2, 3)).delay().get()


@program(["TypeError", "TypeError"])
def wrong_arguments_are_refused_by_the_sender():
    return [raised(add.delay, 1), raised(add.delay, 1, 2, z=3)]


@program("FAILURE TypeError")
def wrong_arguments_by_name_fail_in_the_worker():
    return ending_type(signature("programs.calls.untyped", args=(1, 2)).delay())


@shared_task(typing=False)
def untyped(value):
    return value


@program("FAILURE NotRegistered")
def unknown_task():
    return ending_type(current_app.send_task("programs.missing"))


@program("EncodeError")
def unserializable_argument():
    return raised(echo.delay, object())


@program([1])
def argument_changed_after_the_call():
    items = [1]
    result = echo.apply_async((items,), countdown=0.1)
    items.append(2)
    return result.get()


RICH = [
    datetime(2030, 1, 2, 3, 4, 5, 6, tzinfo=UTC),
    datetime(2030, 1, 2, 3, 4),
    date(2030, 1, 2),
    time_of_day(3, 4),
    Decimal("1.10"),
    uuid.UUID(int=7),
    b"\xff\x00",
    Fraction(1, 3),
]


@program(RICH)
def types_that_json_preserves():
    return echo.delay(RICH).get()


EDGES = [2**70, -0.0, 1e308, float("inf"), "", "\x00", "naïve 😀", None, True, [], {}]


@program(EDGES)
def extreme_values():
    return echo.delay(EDGES).get()


class Colour(StrEnum):
    RED = "red"


class Size(IntEnum):
    LARGE = 3


@program(["[1, 2]", "{'1': 'a'}", "'red'", "3"])
def types_that_json_changes():
    return describe.delay((1, 2), {1: "a"}, Colour.RED, Size.LARGE).get()


@shared_task
def annotated(number: int, day: date, tags: tuple[str, ...]) -> str:
    return repr([number, day, tags])


@program("['7', '2030-01-02', ['a']]")
def annotations_convert_nothing():
    return annotated.delay("7", "2030-01-02", ["a"]).get()


@dataclass
class Point:
    x: int
    y: int


@program(["Point(x=1, y=2)", "{3}", "(4,)"])
def pickled_arguments():
    return describe.apply_async((Point(1, 2), {3}, (4,)), serializer="pickle").get()


@program([["{1: 'a'}"], ["{'1': 'a'}"]])
def yaml_and_a_registered_serializer():
    return [describe.apply_async(({1: "a"},), serializer=name).get() for name in ("yaml", "reversed")]


class Item(BaseModel):
    price: int


@shared_task(pydantic=True)
def double_price(item: Item) -> Item:
    return Item(price=item.price * 2)


@program([{"price": 4}, "FAILURE"])
def pydantic_models():
    return [double_price.delay({"price": "2"}).get(), ending(double_price.delay({"price": "x"})).split()[0]]


@program(1_000_000)
def megabyte_argument():
    return len(echo.delay("x" * 1_000_000).get())


@program({"password": "hunter2", "url": "redis://user:secret@db/0"})
def credentials_arrive_unchanged():
    return echo.delay({"password": "hunter2", "url": "redis://user:secret@db/0"}).get()


@program(effects=["same", "same", "same"])
def equal_calls_all_run(log):
    for _ in range(3):
        record.delay("same", log)


@program(["order:7/é", ["order:7/é"]])
def chosen_id():
    result = read_request.apply_async(("id",), task_id="order:7/é")
    return [result.id, result.get()]


@program(effects=["first", "second"])
def id_used_again_after_the_call_has_ended(log):
    record.apply_async(("first", log), task_id=log).get()
    record.apply_async(("second", log), task_id=log)


@program(effects=AnyOrder(["first", "second"]))
def id_shared_by_two_delayed_calls(log):
    record.apply_async(("first", log), task_id=log, countdown=0.2)
    record.apply_async(("second", log), task_id=log, countdown=0.2)


@program(3)
def options_that_are_none():
    names = ("countdown", "eta", "expires", "queue", "priority", "headers", "link", "link_error", "task_id")
    return add.apply_async((1, 2), **dict.fromkeys(names)).get()


@program(3)
def unknown_option():
    return add.apply_async((1, 2), colour="red").get()


@program([[None], [{"tenant": "acme"}, "acme"]])
def headers_belong_to_the_application():
    with_header = read_request.apply_async(("headers", "tenant"), headers={"tenant": "acme"})
    return [read_request.delay("headers").get(), with_header.get()]


@program({"headers": {"tenant": "acme"}, "kwargs": {"y": 2}})
def options_of_the_caller_are_not_changed():
    options = {"headers": {"tenant": "acme"}, "kwargs": {"y": 2}}
    add.apply_async((1,), **options).get()
    return options


@program(["('hidden',)", "{'card': 'hidden'}"])
def representations_of_arguments():
    options = {"argsrepr": "('hidden',)", "kwargsrepr": "{'card': 'hidden'}"}
    return read_request.apply_async(("argsrepr", "kwargsrepr"), **options).get()


@program([0, False, False, None, None, None, None, None, "programs.tasks.read_request"])
def request_of_a_plain_call():
    names = (
        "retries",
        "is_eager",
        "called_directly",
        "eta",
        "expires",
        "parent_id",
        "group",
        "chord",
        "task",
    )
    return read_request.delay(*names).get()


@program([0, 1, 2])
def one_producer_for_many_calls():
    with current_app.producer_or_acquire() as producer:
        results = [echo.apply_async((number,), producer=producer) for number in range(3)]
    return [result.get() for result in results]


@program(3)
def own_connection():
    with current_app.connection_for_write() as connection:
        return add.apply_async((1, 2), connection=connection).get()


@shared_task
def read_clock():
    return time.time()


@program(True)
def countdown_is_a_lower_bound():
    sent_at = time.time()
    return read_clock.apply_async(countdown=0.5).get() >= sent_at + 0.49


@program(True)
def eta_in_another_time_zone():
    eta = datetime.now(ZoneInfo("America/Los_Angeles")) + timedelta(seconds=0.5)
    return read_clock.apply_async(eta=eta).get() >= eta.timestamp() - 0.01


@program(True)
def eta_as_text():
    eta = datetime.now(UTC) + timedelta(seconds=0.5)
    return read_clock.apply_async(eta=eta.isoformat()).get() >= eta.timestamp() - 0.01


@program([3, 3])
def times_in_the_past_run_at_once():
    yesterday = datetime.now(UTC) - timedelta(days=1)
    return [add.apply_async((1, 2), eta=yesterday).get(), add.apply_async((1, 2), countdown=-5).get()]


@program("PENDING")
def call_for_next_year_waits(log):
    result = record.apply_async(("too early", log), countdown=365 * 86400)
    add.delay(1, 2).get()
    return result.state


@program("REVOKED TaskRevokedError")
def expired_call_does_not_run(log):
    return ending_type(record.apply_async(("ran", log), expires=datetime.now(UTC) - timedelta(seconds=1)))


@program("REVOKED TaskRevokedError")
def call_expires_during_its_countdown(log):
    return ending_type(record.apply_async(("ran", log), countdown=0.6, expires=0.3))


@program("REVOKED TaskRevokedError")
def expired_call_has_no_callbacks(log):
    links = {"link": record.s(log), "link_error": record_error.s(log)}
    return ending_type(add.apply_async((1, 2), expires=-1, **links))


@shared_task(expires=-1)
def stale():
    return "ran"


@program(["REVOKED TaskRevokedError", "ran"])
def call_overrides_the_expiry_of_its_task():
    return [ending_type(stale.delay()), stale.apply_async(expires=3600).get()]


@shared_task(bind=True)
def outlast_expiry(self, deadline):
    if arrive(self, deadline):
        time.sleep(max(0, deadline - time.time()) + 0.1)
        return "finished"
    return None


@program("finished")
def running_task_outlasts_its_expiry():
    return sent_in_time(
        lambda seconds, deadline: outlast_expiry.apply_async((deadline,), expires=seconds)
    ).get()


@shared_task(bind=True)
def save_at_soft_limit(self, deadline):
    try:
        if arrive(self, deadline):
            until("never")
    except SoftTimeLimitExceeded:
        return "saved"


@program("saved")
def soft_limit_is_caught():
    def send(seconds, deadline):
        return save_at_soft_limit.apply_async((deadline,), soft_time_limit=seconds)

    return sent_in_time(send).get()


@program(effects=[3])
def link(log):
    add.apply_async((1, 2), link=record.s(log))


@program(effects=AnyOrder([3, "immutable"]))
def several_links(log):
    add.apply_async((1, 2), link=[record.s(log), record.si("immutable", log)])


@program(effects=[13])
def link_of_a_link(log):
    add.apply_async((1, 2), link=add.s(10).set(link=record.s(log)))


@program("FAILURE ShopError('sold out')", effects=["fail raised ShopError"])
def failure_calls_only_the_errback(log):
    return ending(fail.apply_async(link=record.s(log), link_error=record_error.s(log)))


@program(effects=[3])
def success_calls_only_the_callback(log):
    add.apply_async((1, 2), link=record.s(log), link_error=record_error.s(log))


@program(effects=AnyOrder(["first", "second"]))
def immutable_errbacks(log):
    fail.apply_async(link_error=[record.si("first", log), record.si("second", log)])


@shared_task
def record_failed_id(task_id):
    note(task_id, repr(current_app.AsyncResult(task_id).result))


@program(effects=["ShopError('sold out')"])
def errback_that_takes_an_id(log):
    fail.apply_async(task_id=log, link_error=record_failed_id.s())


@program("SUCCESS 3")
def failing_callback_leaves_the_result():
    callback = fail.s()
    failure = callback.freeze()
    result = add.apply_async((1, 2), link=callback)
    ending(failure)
    return ending(result)


@shared_task(bind=True)
def routed_by_setting(self):
    return self.request.delivery_info["routing_key"]


@program(["other", "default"])
def call_overrides_the_route():
    return [routed_by_setting.delay().get(), routed_by_setting.apply_async(queue="default").get()]


def route_by_argument(name, args, kwargs, options, task=None, **_):
    if kwargs and kwargs.get("urgent"):
        return {"queue": "other"}
    return None


@program(["other", "default"])
def router_function():
    return [read_queue.delay(urgent=True).get(), read_queue.delay(urgent=False).get()]


@program("video")
def queue_with_its_own_exchange():
    return read_queue.apply_async(exchange="media", routing_key="video").get()


@shared_task(bind=True)
def handle_event(self, log):
    note(log, self.request.delivery_info["routing_key"])
    if not self.request.retries:
        raise self.retry(countdown=0, queue="other")


@program(effects=["order.paid", "other"])
def task_reads_its_topic(log):
    handle_event.apply_async((log,), queue="orders", routing_key="order.paid", countdown=0.05)


@program("other")
def queue_object():
    return read_queue.apply_async(queue=current_app.amqp.queues["other"]).get()


@program("PENDING")
def missing_queue_is_created(log):
    return record.apply_async(("ran", log), queue="unread").state


@program(["acme", "programs.tasks.read_request"])
def publish_signals():
    published = []

    def add_tenant(headers, **_):
        headers["tenant"] = "acme"

    def count(sender, **_):
        published.append(sender)

    signals.before_task_publish.connect(add_tenant)
    signals.after_task_publish.connect(count)
    try:
        return read_request.delay("tenant").get() + published
    finally:
        signals.before_task_publish.disconnect(add_tenant)
        signals.after_task_publish.disconnect(count)


@program([3, [True], "FAILURE ShopError('sold out')", "ShopError"])
def apply_runs_in_the_caller():
    return [
        add.apply((1, 2)).get(),
        read_request.apply(("is_eager",)).get(),
        ending(fail.apply()),
        raised(fail.apply, throw=True),
    ]


@program(["SUCCESS", [1, 2], 6])
def always_eager():
    current_app.conf.update(CELERY_TASK_ALWAYS_EAGER=True)
    try:
        return [add.delay(1, 2).state, echo.delay((1, 2)).get(), (add.s(1, 2) | add.s(3)).delay().get()]
    finally:
        current_app.conf.update(CELERY_TASK_ALWAYS_EAGER=False)


@shared_task(bind=True)
def pass_request_on(self, log, depth):
    note(log, [self.request.headers, self.request.retries])
    if depth:
        queue = self.request.delivery_info["routing_key"]
        self.apply_async((log, depth - 1), headers=self.request.headers, queue=queue, countdown=0.05)


@program(effects=[[{"tenant": "acme"}, 0]] * 3)
def task_passes_its_headers_and_queue_on(log):
    pass_request_on.apply_async((log, 2), headers={"tenant": "acme"})


@shared_task(bind=True)
def repeat_with_own_id(self, log, times):
    note(log, times)
    if times:
        self.apply_async((log, times - 1), task_id=self.request.id, countdown=0.05)


@program(effects=[2, 1, 0])
def task_schedules_itself_with_its_own_id(log):
    repeat_with_own_id.delay(log, 2)


@program(3)
def id_used_again_after_a_failure(log):
    ending(fail.apply_async(task_id=log))
    add.apply_async((1, 2), task_id=log)
    wait_for(lambda: add.AsyncResult(log).successful())
    return add.AsyncResult(log).result


@shared_task(bind=True)
def serialize_request(self):
    return json.loads(json.dumps(vars(self.request), default=str))["task"]


@program("programs.calls.serialize_request")
def task_logs_its_whole_request():
    return serialize_request.delay().get()


@program([[datetime(2030, 1, 2, tzinfo=UTC), None, 1.5, "é"]])
def values_of_headers():
    values = [datetime(2030, 1, 2, tzinfo=UTC), None, 1.5, "é"]
    return read_request.apply_async(("audit",), headers={"audit": values}).get()


@program([3, 3, 3])
def priorities_outside_the_range():
    results = [add.apply_async((1, 2), priority=priority) for priority in (0, 10, 255)]
    return [result.get() for result in results]


@program([3, 3])
def time_limits_of_zero_and_fractions():
    limits = [{"time_limit": 0, "soft_time_limit": 0}, {"time_limit": 900.5, "soft_time_limit": 800.5}]
    return [add.apply_async((1, 2), **options).get() for options in limits]


@program(3)
def transient_message():
    return add.apply_async((1, 2), delivery_mode=1).get()


@program([[], {"first name": 1, "": 2, "class": 3}])
def keywords_that_are_no_identifiers():
    return arguments.apply_async(kwargs={"first name": 1, "": 2, "class": 3}).get()


@program(3)
def sender_with_an_app_of_its_own():
    with Celery(set_as_current=False, broker=os.environ["BROKER"], backend=os.environ["RESULTS"]) as client:
        return client.send_task("programs.tasks.add", (1, 2), queue="default").get()


@program(effects=["child"])
def call_from_a_forked_process(log):
    add.delay(1, 2).get()
    if not (pid := os.fork()):
        record.apply_async(("child", log), ignore_result=True)
        os._exit(0)
    os.waitpid(pid, 0)


@shared_task(bind=True)
def record_bound_errback(self, task_id):
    note(task_id, self.request.called_directly)


@program(effects=[False])
def bound_errback_is_a_task_of_its_own(log):
    fail.apply_async(task_id=log, link_error=record_bound_errback.s())


@shared_task
def record_failed_request(request, error, traceback):
    note(request.id, [request.args, request.kwargs, request.retries, "ShopError" in str(traceback)])


@program(effects=[[[7], {}, 0, True]])
def errback_reads_the_failed_request(log):
    fail.apply_async((7,), task_id=log, link_error=record_failed_request.s())


@program(effects=["fail raised ShopError"])
def errback_runs_in_the_worker_whatever_its_queue(log):
    fail.apply_async(link_error=record_error.s(log).set(queue="unread"))


@shared_task
def break_on_error(request, error, traceback):
    note(request.id, "called")
    raise RuntimeError("broken errback")


@program("FAILURE", effects=["called"])
def failing_errback_runs_once(log):
    result = fail.apply_async(task_id=log, link_error=break_on_error.s())
    wait_for(lambda: notes(log))
    return result.state
