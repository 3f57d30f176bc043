"""Retrying a task, by hand and automatically."""

import time
from datetime import UTC, datetime, timedelta
from unittest import mock

from celery import Task, shared_task
from celery.exceptions import Ignore, MaxRetriesExceededError, Reject, Retry, SoftTimeLimitExceeded
from effects import note, notes, until

from programs.table import AnyOrder, arrive, ending, ending_type, program, raised, sent_in_time, wait_for
from programs.tasks import ShopError, add_on_retry, fail_after_retry, record, record_error


@shared_task(bind=True, default_retry_delay=0)
def insist(self, log, **options):
    note(log, self.request.retries)
    raise self.retry(**options)


@program("FAILURE MaxRetriesExceededError", effects=[0, 1, 2, 3])
def three_retries_by_default(log):
    return ending_type(insist.delay(log))


@program("FAILURE MaxRetriesExceededError", effects=[0, 1, 2, 3, 4, 5])
def retry_raises_the_limit(log):
    return ending_type(insist.delay(log, max_retries=5))


@shared_task(bind=True)
def refuse(self, log):
    note(log, self.request.retries)
    raise self.retry(max_retries=0)


@program("FAILURE MaxRetriesExceededError", effects=[0])
def limit_of_zero(log):
    return ending_type(refuse.delay(log))


@shared_task(bind=True, max_retries=None)
def poll(self, times):
    if self.request.retries < times:
        raise self.retry(countdown=0)
    return self.request.retries


@program(30)
def no_limit():
    return poll.delay(30).get()


@program(7)
def caller_sets_the_count():
    return poll.apply_async((0,), retries=7).get()


@program("FAILURE ShopError('sold out')")
def last_retry_raises_the_given_error():
    return ending(fail_after_retry.delay())


@shared_task(bind=True, max_retries=1)
def give_up(self):
    try:
        self.retry(countdown=0)
    except MaxRetriesExceededError:
        return "gave up"


@program("gave up")
def task_catches_the_end_of_its_retries():
    return give_up.delay().get()


@shared_task(bind=True)
def count_down(self, number, log):
    note(log, number)
    if number:
        raise self.retry(args=(number - 1, log), countdown=0)


@program(effects=[2, 1, 0])
def new_args(log):
    count_down.delay(2, log)


@shared_task(bind=True)
def next_page(self, log, page=1):
    note(log, page)
    if page < 3:
        raise self.retry(kwargs={"page": page + 1}, countdown=0)


@program(effects=[1, 2, 3])
def new_kwargs(log):
    next_page.delay(log)


@shared_task(bind=True)
def assign_remaining_keyword(self, log, items):
    note(log, items[0])
    if items[1:]:
        self.request.kwargs["items"] = items[1:]
        raise self.retry(countdown=0)


@program(effects=["a", "b", "c"])
def remaining_items_in_request_kwargs(log):
    assign_remaining_keyword.delay(log, items=["a", "b", "c"])


@shared_task(bind=True)
def assign_remaining_args(self, log, items):
    note(log, items[0])
    if items[1:]:
        self.request.args = [log, items[1:]]
        raise self.retry(countdown=0)


@program(effects=["a", "b", "c"])
def remaining_items_in_request_args(log):
    assign_remaining_args.delay(log, ["a", "b", "c"])


@shared_task(bind=True)
def pop_item(self, log, items):
    note(log, items.pop(0))
    if items:
        raise self.retry(countdown=0)


@program(effects=["a", "b", "c"])
def remaining_items_in_a_changed_argument(log):
    pop_item.delay(log, ["a", "b", "c"])


@shared_task(bind=True, autoretry_for=(ShopError,), default_retry_delay=0)
def assign_remaining_and_raise(self, log, items):
    note(log, items[0])
    if items[1:]:
        self.request.kwargs = {"items": items[1:]}
        raise ShopError


@program(effects=["a", "b", "c"])
def remaining_items_with_autoretry(log):
    assign_remaining_and_raise.delay(log, items=["a", "b", "c"])


@shared_task(autoretry_for=(ShopError,), default_retry_delay=0)
def pop_item_and_raise(log, items):
    note(log, items.pop(0))
    if items:
        raise ShopError


@program(effects=["a", "b", "c"])
def changed_argument_with_autoretry(log):
    pop_item_and_raise.delay(log, ["a", "b", "c"])


@shared_task(bind=True)
def wait_once(self, option, not_before=None):
    if not_before:
        return time.time() >= not_before - 0.01
    eta = datetime.now(UTC) + timedelta(seconds=0.4)
    value = {"countdown": 0.4, "eta": eta}[option]
    raise self.retry(kwargs={"not_before": eta.timestamp()}, **{option: value})


@program([True, True])
def countdown_and_eta_are_lower_bounds():
    results = [wait_once.delay("countdown"), wait_once.delay("eta")]
    return [result.get() for result in results]


@shared_task(bind=True)
def retry_tomorrow(self):
    raise self.retry(exc=ShopError("busy"), countdown=86400)


@program(["ShopError('busy')", False])
def state_while_a_retry_waits():
    result = retry_tomorrow.delay()
    wait_for(lambda: result.state == "RETRY")
    return [repr(result.result), result.ready()]


@shared_task(bind=True)
def retry_quietly(self, log):
    if not self.request.retries:
        self.retry(countdown=0, throw=False)
    note(log, self.request.retries)


@program(effects=AnyOrder([0, 1]))
def retry_without_throw_lets_the_task_continue(log):
    retry_quietly.delay(log)


@shared_task(bind=True)
def raise_returned_retry(self):
    if not self.request.retries:
        raise self.retry(countdown=0, throw=False)
    return "retried"


@program("retried")
def returned_retry_is_raised():
    return raise_returned_retry.delay().get()


@shared_task(bind=True)
def swallow_retry(self, log):
    try:
        if not self.request.retries:
            self.retry(countdown=0)
    except Retry:
        note(log, "caught")
    else:
        note(log, "retried")


@program(effects=AnyOrder(["caught", "retried"]))
def caught_retry_is_still_sent(log):
    swallow_retry.delay(log)


@shared_task(bind=True)
def count_in_header(self):
    seen = (self.request.headers or {}).get("seen", 0)
    if seen < 2:
        self.request.headers = {**(self.request.headers or {}), "seen": seen + 1}
        raise self.retry(countdown=0)
    return [seen, self.request.retries]


@program([2, 2])
def state_in_the_request_headers():
    return count_in_header.delay().get()


@shared_task(bind=True)
def reset_count(self, log, is_reset=False):
    note(log, self.request.retries)
    if self.request.retries < 2:
        raise self.retry(countdown=0)
    if not is_reset:
        self.request.retries = 0
        raise self.retry(kwargs={"is_reset": True}, countdown=0)


@program(effects=[0, 1, 2, 1, 2])
def task_resets_its_count(log):
    reset_count.delay(log)


@shared_task(bind=True)
def resend(self, log, is_copy=False):
    note(log, self.request.retries)
    if is_copy:
        return "copy"
    self.signature_from_request(kwargs={"is_copy": True}).apply_async()
    raise Ignore


@program("copy", effects=[0, 0])
def task_resends_itself_without_counting(log):
    return resend.delay(log).get()


@shared_task(bind=True, acks_late=True)
def requeue_once(self, log):
    note(log, "ran")
    if not self.request.delivery_info["redelivered"]:
        raise Reject("busy", requeue=True)
    return self.request.retries


@program(0, effects=["ran", "ran"])
def rejected_task_is_requeued(log):
    return requeue_once.delay(log).get()


@shared_task(acks_late=True)
def requeue_while_busy(log):
    note(log, "ran")
    if len(notes(log)) < 5:
        raise Reject("busy", requeue=True)


@program("SUCCESS NoneType", effects=["ran"] * 5)
def rejected_task_is_requeued_many_times(log):
    return ending_type(requeue_while_busy.delay(log))


@program(3, effects=[3])
def callback_runs_once_after_retries(log):
    return add_on_retry.apply_async((1, 2), link=record.s(log), link_error=record_error.s(log)).get()


@program(effects=["fail_after_retry raised ShopError"])
def errback_runs_once_after_retries(log):
    fail_after_retry.apply_async(link=record.s(log), link_error=record_error.s(log))


class Punctual(Task):
    def on_retry(self, exc, task_id, args, kwargs, einfo):
        # Celery has stored RETRY by now, so that state cannot replace the one of the expiry.
        arrive(self, deadline=args[0])


@shared_task(bind=True, base=Punctual)
def deliver_code(self, deadline, log):
    if not self.request.retries:
        raise self.retry(eta=datetime.fromisoformat(self.request.expires) + timedelta(seconds=0.1))
    note(log, "delivered")


@program("REVOKED TaskRevokedError")
def retry_after_the_expiry_does_not_run(log):
    def send(seconds, deadline):
        return deliver_code.apply_async((deadline, log), expires=seconds)

    return ending_type(sent_in_time(send))


@shared_task(bind=True, base=Punctual, autoretry_for=(ShopError,))
def deliver_code_automatically(self, deadline, log, seconds):
    if not self.request.retries:
        self.default_retry_delay = seconds
        raise ShopError
    note(log, "delivered")


@program("REVOKED TaskRevokedError")
def autoretry_after_the_expiry_does_not_run(log):
    def send(seconds, deadline):
        return deliver_code_automatically.apply_async((deadline, log, seconds), expires=seconds)

    return ending_type(sent_in_time(send))


@shared_task(bind=True)
def extend_expiry(self, deadline, expires):
    if not self.request.retries and arrive(self, deadline):
        eta = datetime.fromisoformat(self.request.expires) + timedelta(seconds=0.1)
        raise self.retry(eta=eta, expires=expires)
    return self.request.retries


@program(1)
def retry_extends_the_expiry():
    def send(seconds, deadline):
        return extend_expiry.apply_async((deadline, 3600), expires=seconds)

    return sent_in_time(send).get()


@program(1)
def retry_removes_the_expiry():
    def send(seconds, deadline):
        return extend_expiry.apply_async((deadline, None), expires=seconds)

    return sent_in_time(send).get()


@shared_task(bind=True)
def retry_at_soft_limit(self, deadline):
    if self.request.retries:
        return "retried"
    try:
        if arrive(self, deadline):
            until("never")
    except SoftTimeLimitExceeded as error:
        raise self.retry(exc=error, countdown=0, soft_time_limit=3600) from error


@program("retried")
def retry_after_a_soft_limit():
    def send(seconds, deadline):
        return retry_at_soft_limit.apply_async((deadline,), soft_time_limit=seconds)

    return sent_in_time(send).get()


@program(["ShopError", "Retry"])
def direct_call_cannot_retry():
    return [raised(fail_after_retry), raised(add_on_retry, 1, 2)]


@program([3, "FAILURE ShopError('sold out')"])
def eager_retries():
    return [add_on_retry.apply((1, 2)).get(), ending(fail_after_retry.apply())]


class PermanentError(ShopError):
    pass


ERRORS = {"shop": ShopError, "permanent": PermanentError, "key": KeyError, "ignore": Ignore}


@shared_task(
    bind=True,
    autoretry_for=(ShopError, Ignore),
    dont_autoretry_for=(PermanentError,),
    retry_kwargs={"max_retries": 2, "countdown": 0},
)
def automatic(self, error, log):
    note(log, self.request.retries)
    raise ERRORS[error]("no")


@program("FAILURE ShopError('no')", effects=[0, 1, 2])
def autoretry_until_the_limit(log):
    return ending(automatic.delay("shop", log))


@program("FAILURE KeyError('no')", effects=[0])
def autoretry_skips_other_errors(log):
    return ending(automatic.delay("key", log))


@program("FAILURE PermanentError('no')", effects=[0])
def autoretry_skips_excluded_errors(log):
    return ending(automatic.delay("permanent", log))


@program(effects=[0])
def autoretry_skips_ignore(log):
    automatic.delay("ignore", log)


@shared_task(bind=True, autoretry_for=(Exception,), max_retries=1, default_retry_delay=0)
def both_kinds(self, log):
    note(log, self.request.retries)
    raise self.retry(exc=ShopError("no"))


@program("FAILURE ShopError('no')", effects=[0, 1])
def manual_retry_inside_autoretry(log):
    return ending(both_kinds.delay(log))


class Backoff(Task):
    autoretry_for = (ShopError,)
    max_retries = 10
    retry_backoff = 100
    retry_backoff_max = 500
    retry_jitter = False

    def retry(self, *args, countdown=None, **options):
        note(self.request.args[0], countdown)
        return super().retry(*args, countdown=0, **options)


@shared_task(bind=True, base=Backoff)
def back_off(self, log):
    if self.request.retries < 4:
        raise ShopError


@program(effects=[100, 200, 400, 500])
def exponential_backoff_of_a_base_class(log):
    back_off.delay(log)


@shared_task(bind=True, base=Backoff, max_retries=0)
def charge(self, log):
    raise ShopError("declined")


@program("FAILURE ShopError('declined')", effects=[100])
def task_overrides_the_limit_of_its_base_class(log):
    return ending(charge.delay(log))


@shared_task
def fail_once(log):
    note(log, "ran")
    raise ConnectionError("down")


@program("FAILURE ConnectionError('down')", effects=["ran"])
def failure_is_not_retried_by_default(log):
    return ending(fail_once.delay(log))


@shared_task(bind=True)
def move_to_other_queue(self, log):
    note(log, self.request.delivery_info["routing_key"])
    if self.request.retries == 0:
        raise self.retry(queue="other", countdown=0)
    if self.request.retries == 1:
        raise self.retry(countdown=0)


@program(effects=["default", "other", "other"])
def later_retries_stay_in_the_new_queue(log):
    move_to_other_queue.delay(log)


@shared_task(bind=True)
def retry_with_new_links(self, log, fails):
    if not self.request.retries:
        raise self.retry(countdown=0, link=record.si("new", log), link_error=record.si("new errback", log))
    if fails:
        raise ShopError


@program(effects=AnyOrder(["new", "new errback"]))
def retry_replaces_the_links(log):
    for fails in (False, True):
        retry_with_new_links.apply_async(
            (log, fails), link=record.si("old", log), link_error=record.si("old", log)
        )


@shared_task(bind=True)
def retry_with_new_id(self, log):
    if not self.request.retries:
        raise self.retry(countdown=0, task_id=log)
    return self.request.id


@program(True)
def retry_with_another_id(log):
    retry_with_new_id.delay(log)
    return retry_with_new_id.AsyncResult(log).get() == log


@shared_task(bind=True)
def retry_without_arguments(self, *args, **kwargs):
    if not self.request.retries:
        raise self.retry(args=(), kwargs={}, countdown=0)
    return [args, kwargs]


@program([[], {}])
def retry_removes_the_arguments():
    return retry_without_arguments.delay(1, size=2).get()


@shared_task(bind=True)
def fill_keywords(self, **kwargs):
    if self.request.retries:
        return kwargs
    kwargs["token"] = "new"
    raise self.retry(countdown=0)


@program({"token": "old"})
def changed_local_keywords_do_not_reach_the_retry():
    return fill_keywords.delay(token="old").get()


@shared_task(bind=True)
def collect_progress(self, state):
    state["done"] += 1
    if state["done"] < 3:
        raise self.retry(args=self.request.args, kwargs=self.request.kwargs, countdown=0)
    return state


@program({"done": 3})
def retry_passes_the_changed_request_arguments():
    return collect_progress.delay({"done": 0}).get()


class RetryingOnFailure(Task):
    def on_failure(self, exc, task_id, args, kwargs, einfo):
        if not self.request.retries:
            self.retry(countdown=0, throw=False)


@shared_task(bind=True, base=RetryingOnFailure)
def fail_then_succeed(self):
    if not self.request.retries:
        raise ShopError
    return "recovered"


@program("recovered")
def retry_from_on_failure():
    result = fail_then_succeed.delay()
    wait_for(lambda: fail_then_succeed.AsyncResult(result.id).successful())
    return fail_then_succeed.AsyncResult(result.id).result


class RetryingAroundCall(Task):
    def __call__(self, *args, **kwargs):
        try:
            return self.run(*args, **kwargs)
        except ShopError as error:
            raise self.retry(exc=error, countdown=0) from error


@shared_task(bind=True, base=RetryingAroundCall)
def fail_twice(self):
    if self.request.retries < 2:
        raise ShopError
    return self.request.retries


@program(2)
def retry_from_call():
    return fail_twice.delay().get()


@shared_task
def run_eagerly():
    return add_on_retry.apply((1, 2)).result


@program(3)
def eager_retry_inside_a_worker():
    return run_eagerly.delay().get()


@shared_task(bind=True, max_retries=1)
def raise_own_limit(self):
    self.max_retries = 4
    if self.request.retries < 4:
        raise self.retry(countdown=0)
    return self.request.retries


@program(4)
def task_assigns_its_limit():
    return raise_own_limit.delay().get()


@program(["Retry", 1])
def unit_test_mocks_retry():
    with mock.patch("programs.tasks.add_on_retry.retry", side_effect=Retry) as retry:
        return [raised(add_on_retry, 1, 2), retry.call_count]


@program(3)
def unit_test_pushes_a_request():
    add_on_retry.push_request(retries=1)
    try:
        return add_on_retry.run(1, 2)
    finally:
        add_on_retry.pop_request()
