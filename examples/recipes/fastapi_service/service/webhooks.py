"""Deliver each customer's events in order."""

from fastapi import APIRouter

import celeriac
from service.database import Customer, Order, Session
from service.stand_ins import http

router = APIRouter()


@router.post("/customers/{customer}/orders")
def create_order(customer: str, item: str) -> int:
    with Session.begin() as session:
        # The lock gives one customer's concurrent transactions an order.
        session.get_one(Customer, customer, with_for_update=True)
        order = Order(customer=customer, item=item)
        session.add(order)
        session.flush()
        with celeriac.outbox(session):
            deliver.delay(customer, {"id": f"order-{order.id}-created", "item": item})
    return order.id


@celeriac.task
def deliver(customer: str, event: dict[str, str]) -> None:
    with Session() as session:
        url = session.get_one(Customer, customer).webhook_url
    if url:
        http.post(url, json=event).raise_for_status()
