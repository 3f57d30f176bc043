"""Tasks beside Django's transactions, cache, mail and translations."""

import functools
from contextlib import suppress

from asgiref.sync import async_to_sync, sync_to_async
from celery import chord, shared_task
from django.core import mail
from django.core.cache import cache, caches
from django.db import connection, transaction
from django.db.models import F
from django.db.models.signals import post_save
from django.dispatch import receiver
from django.utils import timezone, translation
from effects import note

from programs.models import Order
from programs.processes import twice
from programs.table import AnyOrder, ending, ending_type, program, raised
from programs.tasks import ShopError, add, echo, read_request, record


@shared_task
def record_order(log):
    note(log, Order.objects.filter(name=log).count())


@program([None], effects=[1])
def call_on_commit_sees_the_row(log):
    with transaction.atomic():
        returned = record_order.delay_on_commit(log)
        Order.objects.create(name=log)
    return [returned]


@program(effects=["after"])
def rollback_drops_a_call_on_commit(log):
    with suppress(ShopError), transaction.atomic():
        record.delay_on_commit("rolled back", log)
        raise ShopError
    record.delay("after", log)


@program(effects=AnyOrder(["outer", "kept"]))
def savepoint_drops_only_its_calls(log):
    with transaction.atomic():
        record.delay_on_commit("outer", log)
        with suppress(ShopError), transaction.atomic():
            record.delay_on_commit("rolled back", log)
            raise ShopError
        with transaction.atomic():
            record.delay_on_commit("kept", log)


@program(effects=["after"])
def set_rollback_drops_a_call_on_commit(log):
    with transaction.atomic():
        record.delay_on_commit("rolled back", log)
        transaction.set_rollback(True)
    record.delay("after", log)


@program(effects=["at once"])
def call_on_commit_without_a_transaction(log):
    record.delay_on_commit("at once", log)


@program(3)
def delay_in_a_transaction_is_sent_at_once():
    with transaction.atomic():
        result = add.delay(1, 2)
        transaction.set_rollback(True)
    return result.get()


@program(effects=[[1, 2]])
def canvas_from_a_commit_hook(log):
    with transaction.atomic():
        transaction.on_commit(chord([echo.s(1), echo.s(2)], record.s(log)).delay)


@program(effects=["hook", "task"])
def call_follows_an_earlier_commit_hook(log):
    with transaction.atomic():
        transaction.on_commit(lambda: note(log, "hook"))
        record.delay_on_commit("task", log)


@program(effects=[[1, 2]])
def call_on_commit_sends_its_arguments_as_of_the_commit(log):
    ids = [1]
    with transaction.atomic():
        record.delay_on_commit(ids, log)
        ids.append(2)


@program(3)
def later_commit_hook_waits_for_the_call(log):
    seen = []
    with transaction.atomic():
        add.apply_async_on_commit((1, 2), task_id=log)
        transaction.on_commit(lambda: seen.append(add.AsyncResult(log).get()))
    return seen[0]


@program("REVOKED TaskRevokedError")
def call_on_commit_expires(log):
    with transaction.atomic():
        record.apply_async_on_commit(("ran", log), task_id=log, countdown=0.4, expires=0.2)
    return ending_type(record.AsyncResult(log))


@receiver(post_save, sender=Order)
def confirm(instance, created, **_):
    if created and instance.paid:
        record_order.delay_on_commit(instance.name)


@program(effects=[1])
def call_from_a_model_signal(log):
    with transaction.atomic():
        Order.objects.create(name=log, paid=1)


@shared_task
def create_order(log, fails):
    with transaction.atomic():
        Order.objects.create(name=log)
        record_order.delay_on_commit(log)
        if fails:
            raise ShopError("no")


@program(["FAILURE ShopError('no')", "SUCCESS None"], effects=[1])
def task_calls_on_its_own_commit(log):
    return [ending(create_order.delay(log, fails=True)), ending(create_order.delay(log, fails=False))]


@shared_task(bind=True)
@transaction.atomic
def create_on_retry(self, log):
    Order.objects.create(name=log)
    if not self.request.retries:
        raise self.retry(countdown=0)


@program(1)
def retry_survives_the_rollback_that_it_causes(log):
    create_on_retry.delay(log).get()
    return Order.objects.filter(name=log).count()


@shared_task
def pay(order_id):
    Order.objects.filter(pk=order_id).update(paid=F("paid") + 1)


@program(5)
def concurrent_updates(log):
    order = Order.objects.create(name=log)
    chord([pay.s(order.pk) for _ in range(5)], echo.s()).delay().get()
    order.refresh_from_db()
    return order.paid


@shared_task
def load_order(order_id):
    return Order.objects.get(pk=order_id).name


@program("DoesNotExist")
def missing_row():
    return raised(load_order.delay(-1).get)


@shared_task
def use_connection():
    was_open = connection.connection is not None
    Order.objects.exists()
    return [was_open, connection.in_atomic_block, connection.get_autocommit()]


@program([[False, False, True]] * 2)
def each_task_has_a_new_connection():
    return twice(use_connection)


@shared_task
def count_in_cache(key):
    backend = caches["default"]
    is_same_client = key in vars(backend)
    vars(backend)[key] = True
    cache.add(key, 0)
    return [cache.incr(key), is_same_client]


@program([[1, False], [2, True]])
def cache_keeps_its_client(log):
    return twice(count_in_cache, log)


@shared_task
def translate():
    with translation.override("de"), timezone.override("Europe/Berlin"):
        inside = [translation.gettext("Monday"), timezone.get_current_timezone_name()]
    return [*inside, translation.gettext("Monday"), timezone.get_current_timezone_name()]


@program(["Montag", "Europe/Berlin", "Monday", "Asia/Tokyo"])
def language_and_time_zone():
    return translate.delay().get()


@functools.cache
def activate_time_zone():
    timezone.activate("Europe/Berlin")


@shared_task
def read_time_zone():
    activate_time_zone()
    return timezone.get_current_timezone_name()


@program(["Europe/Berlin", "Europe/Berlin"])
def time_zone_from_a_cached_function():
    return twice(read_time_zone)


@program("Monday")
def lazy_text_as_an_argument():
    return echo.delay(translation.gettext_lazy("Monday")).get()


@shared_task
def send_mail():
    mail.send_mail("Receipt", "Thanks", "shop@example.com", ["ada@example.com"])
    return mail.outbox.pop().subject


@program("Receipt")
def mail_from_a_task():
    return send_mail.delay().get()


@shared_task
def count_asynchronously(log):
    return async_to_sync(Order.objects.filter(name=log).acount)()


@program(0)
def task_runs_asynchronous_queries(log):
    return count_asynchronously.delay(log).get()


@program([3, 7])
def asynchronous_view_sends_calls():
    async def view():
        return [add.delay(1, 2), await sync_to_async(add.delay)(3, 4)]

    return [add.AsyncResult(result.id).get() for result in async_to_sync(view)()]


@program("EncodeError")
def unserializable_call_on_commit_raises_after_the_commit(log):
    def place_order():
        with transaction.atomic():
            echo.delay_on_commit(Order.objects.create(name=log))

    error = raised(place_order)
    return Order.objects.filter(name=log).exists() and error


@program(["acme"])
def call_on_commit_keeps_its_headers(log):
    with transaction.atomic():
        read_request.apply_async_on_commit(("tenant",), task_id=log, headers={"tenant": "acme"})
    return read_request.AsyncResult(log).get()


@shared_task
def close_connection():
    Order.objects.exists()
    connection.close()
    return Order.objects.filter(pk=-1).count()


@program(0)
def task_closes_its_connection():
    return close_connection.delay().get()
