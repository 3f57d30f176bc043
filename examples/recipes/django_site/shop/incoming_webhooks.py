import hmac
import json

from django.conf import settings
from django.db import transaction
from django.http import HttpResponse, HttpResponseForbidden
from django.utils.crypto import constant_time_compare
from django.views.decorators.csrf import csrf_exempt
from django.views.decorators.http import require_POST
from providers import billing

import celeriac
from shop.models import Subscription, WebhookEvent


@csrf_exempt
@require_POST
def receive(request):
    expected = hmac.new(settings.WEBHOOK_SECRET.encode(), request.body, "sha256").hexdigest()
    if not constant_time_compare(request.headers.get("Signature", ""), expected):
        return HttpResponseForbidden()
    payload = json.loads(request.body)
    with transaction.atomic():
        event, is_new = WebhookEvent.objects.get_or_create(id=payload["id"], defaults={"payload": payload})
        if is_new:
            handle.delay(payload["subscription"], event.id)
    return HttpResponse()


@celeriac.task
def handle(subscription_id, event_id):
    plan = billing.current_plan(subscription_id)
    with transaction.atomic():
        event = WebhookEvent.objects.select_for_update().get(id=event_id)
        if event.is_handled:
            return
        subscription, _ = Subscription.objects.get_or_create(id=subscription_id)
        subscription.plan = plan
        subscription.credits += event.payload["credits"]
        subscription.save()
        event.is_handled = True
        event.save()
