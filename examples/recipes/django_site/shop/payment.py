import logging

from django.db import transaction
from providers import CardDeclined, carrier, payments

import celeriac
from shop.models import Order

logger = logging.getLogger(__name__)


def check_out(user, cents):
    with transaction.atomic():
        order = Order.objects.create(user=user, cents=cents)
        return fulfil.delay(order.pk)


def refund(order_id):
    Order.objects.filter(pk=order_id).update(is_refunded=True)
    payments.refund(order_id, idempotency_key=f"refund-{order_id}")


@celeriac.task(throws=(CardDeclined,))
def fulfil(order_id):
    order = Order.objects.get(pk=order_id)
    with celeriac.on_cancel("undo", refund, order_id):
        if not order.is_refunded:
            celeriac.step(
                "charge", payments.charge, order_id, order.cents, idempotency_key=f"charge-{order_id}"
            )
            ship = celeriac.retrying(carrier.ship, limit=5, backoff="10s", on=ConnectionError)
            try:
                celeriac.step("ship", ship, order_id, idempotency_key=f"ship-{order_id}")
            except Exception:
                logger.exception("order %s could not be shipped", order_id)
            else:
                return "shipped"
        celeriac.step("refund", refund, order_id)
    return "refunded"
