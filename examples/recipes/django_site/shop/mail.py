from collections import Counter

from celery import group
from django.db import transaction
from providers import BadAddress, mailer

import celeriac
from shop.models import Subscriber


def sign_up(email):
    with transaction.atomic():
        subscriber = Subscriber.objects.create(email=email)
        welcome.delay(subscriber.pk)


def deliver(subscriber_id, subject, key):
    try:
        subscriber = Subscriber.objects.get(pk=subscriber_id)
        mailer.send(subscriber.email, subject, idempotency_key=f"{key}-{subscriber_id}")
    except Subscriber.DoesNotExist, BadAddress:
        return "skipped"
    return "sent"


@celeriac.task
def welcome(subscriber_id):
    return deliver(subscriber_id, "Welcome", key="welcome")


@celeriac.task
def send_issue(issue, subscriber_id):
    return deliver(subscriber_id, f"Newsletter {issue}", key=f"issue-{issue}")


@celeriac.task
def newsletter(issue):
    ids = celeriac.step("recipients", lambda: list(Subscriber.objects.values_list("pk", flat=True)))
    outcomes = celeriac.call("send", group(send_issue.s(issue, pk) for pk in ids), return_exceptions=True)
    return Counter("failed" if isinstance(outcome, Exception) else outcome for outcome in outcomes)
