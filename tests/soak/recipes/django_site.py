"""The recipes of examples/recipes/django_site on real workers. Each scenario also runs its page's commands."""

# ruff: noqa: E402 - models can be imported only after `django.setup()`

import hmac
import json
import os
from datetime import timedelta
from zoneinfo import ZoneInfo

import django
from django.conf import settings
from django.core.management import call_command
from django.db import transaction
from django.test import Client
from django.utils import timezone

os.environ["DJANGO_SETTINGS_MODULE"] = "mysite.settings"
django.setup()
call_command("migrate", verbosity=0)

from django.contrib.auth.models import User
from providers import billing, carrier, index, mailer, payments, sms, storage
from shop.export import export_orders
from shop.mail import newsletter, sign_up
from shop.models import Appointment, Order, Product, Subscriber, Subscription, WebhookEvent
from shop.payment import check_out

import celeriac
from support.recipe_runner import scenario
from support.waiting import eventually

operator = celeriac.Operator(newsletter.app)


def browser():
    return Client(headers={"Host": "localhost"})


def wait_for_retry(task):
    eventually(
        lambda: any(run.outcome.attempts > 1 for run in operator.history(task=task)), within=120, every=0.5
    )


def wait_for_letter(task):
    eventually(lambda: operator.dead_letters(task=task), within=120, every=0.5)


def replay(system, task, *options):
    system.celeriac("dead", "replay", "--task", task, "--yes", *options)


def mails(subject):
    return [request for request in mailer.requests() if request["subject"] == subject]


@scenario
def mail(system):
    addresses = [f"reader{n}@example.com" for n in range(150)]
    Subscriber.objects.bulk_create(
        Subscriber(email=email) for email in [*addresses, "nobody@example.invalid"]
    )
    first = newsletter.delay(1)
    eventually(lambda: mails("Newsletter 1"))
    sign_up("ada@example.com")
    with transaction.atomic():
        sign_up("rolled-back@example.com")
        transaction.set_rollback(True)
    [welcome] = eventually(lambda: mails("Welcome"))
    assert sum(sent["at"] < welcome["at"] for sent in mails("Newsletter 1")) < 100
    with mailer.outage():
        wait_for_retry("shop.mail.send_issue")
        assert "151" in system.celeriac("why", first.id)
        yield
    assert first.get(timeout=120) == {"sent": 150, "skipped": 1}
    assert sorted(sent["to"] for sent in mails("Newsletter 1")) == sorted(addresses)
    # The rate limits starts, and a busy machine can delay a request after its start. So the window is long.
    times = sorted(sent["at"] for sent in mails("Newsletter 1"))
    assert all(later - earlier > 5 for earlier, later in zip(times, times[70:], strict=False))

    with mailer.bad_credentials():
        sign_up("bob@example.com")
        wait_for_letter("shop.mail.*")
    replay(system, "shop.mail.*")
    eventually(lambda: [sent["to"] for sent in mails("Welcome")] == ["ada@example.com", "bob@example.com"])

    with mailer.outage():
        second = newsletter.delay(2)
        eventually(lambda: operator.pending(task="shop.mail.send_issue").tasks, every=0.5)
        system.celeriac("cancel", second.id)
    eventually(lambda: not operator.pending(task="shop.mail.*").tasks, every=0.5)
    assert second.state == "REVOKED"
    assert mails("Newsletter 2") == []


def post_event(event_id, subscription):
    body = json.dumps({"id": event_id, "subscription": subscription, "credits": 1}).encode()
    headers = {"Signature": hmac.new(settings.WEBHOOK_SECRET.encode(), body, "sha256").hexdigest()}
    assert browser().post("/webhooks/billing", body, "application/json", headers=headers).status_code == 200


def wait_for_events():
    eventually(lambda: not WebhookEvent.objects.filter(is_handled=False).exists(), every=0.2)


@scenario
def incoming_webhooks(system):
    def post_events(count):
        for number in range(count):
            post_event(f"evt_{number}", f"sub_{number % 2}")

    post_events(20)
    wait_for_events()
    with billing.outage():
        post_events(30)
        wait_for_retry("shop.incoming_webhooks.handle")
        yield
    post_events(30)
    wait_for_events()

    with billing.bad_credentials():
        post_event("evt_late", "sub_0")
        wait_for_letter("shop.incoming_webhooks.*")
    billing.change_plan("sub_0", "pro")
    replay(system, "shop.incoming_webhooks.*")
    wait_for_events()
    # Runs that overlapped would have overwritten each other's credits.
    assert sorted(Subscription.objects.values_list("plan", "credits")) == [("free", 15), ("pro", 16)]


@transaction.atomic
def save_product(pk, name):
    Product(pk=pk, name=name).save()


@scenario
def search_index(system):
    for version in range(20):
        for pk in (1, 2, 3):
            save_product(pk, f"version {version}")
    eventually(lambda: index.documents() == dict.fromkeys((1, 2, 3), "version 19"))
    assert len(index.requests()) <= 10
    with index.outage():
        save_product(1, "edited")
        save_product(2, "edited")
        wait_for_retry("shop.search_index.reindex")
        Product.objects.filter(pk=1).delete()
        yield
    eventually(lambda: not operator.pending(task="shop.search_index.*").tasks, every=0.5)
    eventually(lambda: index.documents() == {2: "edited", 3: "version 19"})

    with index.bad_credentials():
        save_product(3, "last")
        wait_for_letter("shop.search_index.*")
    replay(system, "shop.search_index.*")
    eventually(lambda: index.documents() == {2: "edited", 3: "last"})


@scenario
def export(system):
    user = User.objects.create(username="exporter")
    orders = Order.objects.bulk_create((Order(user=user, cents=n) for n in range(40_000)), batch_size=5000)
    client = browser()
    client.force_login(user)

    def click():
        client.post("/export/start")
        return export_orders.AsyncResult(client.session["export"])

    def wait_for_progress(result):
        eventually(lambda: result.state == "PROGRESS")

    cancelled = click()
    wait_for_progress(cancelled)
    client.post("/export/cancel")
    result = click()
    assert result.id != cancelled.id
    wait_for_progress(result)
    with storage.outage():
        eventually(lambda: result.state == "RETRY")
        assert click().id == result.id
        yield
        with storage.bad_credentials():
            wait_for_letter("shop.export.*")
    replay(system, "shop.export.*")
    eventually(lambda: client.get("/export/status").json()["state"] == "SUCCESS", every=0.5)
    assert cancelled.state == "REVOKED"
    path = client.get("/export/status").json()["info"]["file"]
    assert storage.files() == {path: "".join(f"{order.pk},{order.cents}\n" for order in orders)}


@scenario
def reminder(system):
    soon = timezone.now() + timedelta(hours=1)
    later = soon + timedelta(days=30)

    @transaction.atomic
    def book(pk, starts):
        Appointment(pk=pk, phone=f"+1555010{pk}", zone="Asia/Tokyo", starts=starts).save()

    for pk in (2, 3, 1):
        book(pk, soon)
    book(2, later)
    Appointment.objects.filter(pk=3).delete()
    with transaction.atomic():
        book(1, later)
        transaction.set_rollback(True)
    eventually(lambda: "reminder-1" in system.celeriac("schedule", "list"))
    with sms.outage():
        yield
        wait_for_retry("shop.reminder.remind")
        with sms.bad_credentials():
            wait_for_letter("shop.reminder.*")
    replay(system, "shop.reminder.*")
    eventually(lambda: [schedule.name for schedule in operator.schedules()] == ["reminder-2"], every=0.5)
    text = f"See you on {soon.astimezone(ZoneInfo('Asia/Tokyo')):%A at %H:%M}"
    assert [(sent["to"], sent["text"]) for sent in sms.requests()] == [("+15550101", text)]


@scenario
def payment(system):
    user = User.objects.create(username="buyer")

    def charged_order(cents):
        charges = eventually(lambda: [paid for paid in payments.requests("charge") if paid["cents"] == cents])
        return charges[0]["order"]

    with carrier.outage():
        cancelled = check_out(user, 100)
        charged_order(100)
        system.celeriac("cancel", cancelled.id)
        delayed = check_out(user, 200)
        charged_order(200)
        assert "charge" in system.celeriac("why", delayed.id)
        yield
    assert delayed.get(timeout=200) == "shipped"
    assert cancelled.state == "REVOKED"

    with carrier.outage():
        refused = check_out(user, 300)
        charged_order(300)
        with payments.bad_credentials(), carrier.bad_credentials():
            wait_for_letter("shop.payment.*")
    with payments.bad_credentials():
        replay(system, "shop.payment.*")
        wait_for_letter("shop.payment.*")
    replay(system, "shop.payment.*", "--from-start")
    eventually(lambda: refused.state == "SUCCESS")
    assert refused.get() == "refunded"
    assert [paid["cents"] for paid in payments.requests("charge")] == [100, 200, 300]
    assert [refund["order"] for refund in payments.requests("refund")] == [
        charged_order(100),
        charged_order(300),
    ]
    assert [shipment["order"] for shipment in carrier.requests()] == [charged_order(200)]
