"""Each option of a call, in each place where a call can be. The task reports the option before and after a retry."""

from datetime import UTC, datetime

from celery import chain, chord, current_app, group, shared_task, signature
from django.db import transaction
from effects import note

from programs.table import program
from programs.tasks import ShopError, echo, fail

PAST = datetime(2020, 1, 2, tzinfo=UTC)
FUTURE = datetime(2100, 1, 2, tzinfo=UTC)


def read_time(text):
    return text and datetime.fromisoformat(text).astimezone(UTC).year


#: How a task reads each option from its request.
READERS = {
    "eta": lambda request: read_time(request.eta),
    "expires": lambda request: read_time(request.expires),
    "shadow": lambda request: request.shadow,
    "time_limit": lambda request: request.timelimit[0],
    "soft_time_limit": lambda request: request.timelimit[1],
    "queue": lambda request: request.delivery_info["routing_key"],
    "routing_key": lambda request: request.delivery_info["routing_key"],
    "priority": lambda request: request.delivery_info["priority"] or 0,
    "headers": lambda request: (request.headers or {}).get("tenant"),
    "ignore_result": lambda request: request.ignore_result,
    "reply_to": lambda request: request.reply_to,
    "root_id": lambda request: request.root_id,
    "parent_id": lambda request: request.parent_id,
    "countdown": lambda request: request.eta is not None,
    # These only affect how the message is sent, so the task only reports that it has run.
    "serializer": lambda request: "ran",
    "compression": lambda request: "ran",
    "retry_policy": lambda request: "ran",
}
#: The options of a call, and what the task reads in its first run and in its retry.
OPTIONS = {
    "countdown": ({"countdown": 0.1}, [True, False]),
    "eta": ({"eta": PAST}, [2020, None]),
    "expires": ({"expires": FUTURE}, [2100, 2100]),
    "shadow": ({"shadow": "alias"}, ["alias", "alias"]),
    "time_limit": ({"time_limit": 900}, [900, 900]),
    "soft_time_limit": ({"soft_time_limit": 800}, [800, 800]),
    "queue": ({"queue": "other"}, ["other", "other"]),
    "routing_key": ({"exchange": "media", "routing_key": "video"}, ["video", "video"]),
    "priority": ({"priority": 6}, [6, 6]),
    "headers": ({"headers": {"tenant": {"id": [7]}}}, [{"id": [7]}, {"id": [7]}]),
    "ignore_result": ({"ignore_result": True}, [True, True]),
    "compression": ({"compression": "zlib"}, ["ran", "ran"]),
    "serializer": ({"serializer": "pickle"}, ["ran", "ran"]),
    "reply_to": ({"reply_to": "inbox"}, ["inbox", "inbox"]),
    "root_id": ({"root_id": "root"}, ["root", "root"]),
    "parent_id": ({"parent_id": "parent"}, ["parent", "parent"]),
    "retry_policy": ({"retry": True, "retry_policy": {"max_retries": 1}}, ["ran", "ran"]),
}


@shared_task(bind=True)
def report(self, log, option):
    note(log, READERS[option](self.request))
    if not self.request.retries:
        raise self.retry(countdown=0)


@shared_task(bind=True, autoretry_for=(ShopError,), default_retry_delay=0)
def report_and_raise(self, log, option):
    note(log, READERS[option](self.request))
    if not self.request.retries:
        raise ShopError


@shared_task(bind=True)
def report_after_retry(self, log, option):
    if not self.request.retries:
        raise self.retry(**{"countdown": 0, **OPTIONS[option][0]})
    note(log, READERS[option](self.request))


@shared_task(bind=True)
def replace_with(self, replacement):
    return self.replace(signature(replacement))


@shared_task
def send(call):
    signature(call).delay()


def send_on_commit(call):
    with transaction.atomic():
        report.apply_async_on_commit(call.args, **call.options)


#: The ways to send a signature that has the options.
PLACES = {
    "call": lambda call: report.apply_async(call.args, **call.options),
    "autoretry": lambda call: report_and_raise.apply_async(call.args, **call.options),
    "call_by_name": lambda call: current_app.send_task(call.task, call.args, **call.options),
    "call_from_a_task": send.delay,
    "call_on_commit": send_on_commit,
    "first_of_a_chain": lambda call: chain(call, echo.s()).delay(),
    "last_of_a_chain": lambda call: chain(echo.s(1), call).delay(),
    "member_of_a_group": lambda call: group(call, echo.s(1)).delay(),
    "whole_group": lambda call: group(report.si(*call.args), echo.s(1)).apply_async(**call.options),
    "header_of_a_chord": lambda call: chord([call, echo.s(1)], echo.s()).delay(),
    "body_of_a_chord": lambda call: chord([echo.s(1), echo.s(2)], call).delay(),
    "callback": lambda call: echo.apply_async((1,), link=call),
    "errback": lambda call: fail.apply_async(link_error=call),
    "replacement": replace_with.delay,
}
#: Celery sets these options itself in these places.
OVERRULED = {
    "root_id": ("last_of_a_chain", "callback", "errback", "replacement"),
    "parent_id": ("last_of_a_chain", "callback", "errback"),
}


def add_call(option, place):
    options, effects = OPTIONS[option]

    @program(name=f"{option}_of_{place}", effects=effects)
    def run(log):
        PLACES[place](report.si(log, option).set(**options))


def add_retry(option):
    first_run, _ = OPTIONS[option][1]

    @program(name=f"{option}_of_retry", effects=[first_run])
    def run(log):
        report_after_retry.delay(log, option)


for option in OPTIONS:
    add_retry(option)
    for place in PLACES:
        if place not in OVERRULED.get(option, ()):
            add_call(option, place)
