"""Copy each customer's contacts from its CRM."""

from fastapi import APIRouter
from sqlalchemy import select, update

import celeriac
from service.database import Contact, Customer, Session
from service.stand_ins import http

router = APIRouter()


@celeriac.task
def sync_all() -> None:
    with Session() as session:
        names = session.scalars(select(Customer.name).where(Customer.crm_token.is_not(None))).all()
    celeriac.send_many(sync.s(name) for name in names)


@celeriac.task
def sync(customer: str) -> None:
    celeriac.for_each_page("contacts", lambda _: copy_page(customer))


def copy_page(customer: str) -> int | None:
    with Session.begin() as session:
        account = session.get_one(Customer, customer)
        response = http.get(
            "https://crm.test/contacts",
            params={"cursor": account.crm_cursor},
            headers={"Authorization": f"Bearer {account.crm_token}"},
        )
        if response.status_code == 401:
            # Keep a token that the customer has saved during this request.
            revoked = update(Customer).filter_by(name=customer, crm_token=account.crm_token)
            session.execute(revoked.values(crm_token=None))
            return None
        page = response.raise_for_status().json()
        if not page["contacts"]:
            return None
        for contact in page["contacts"]:
            session.merge(Contact(customer=customer, id=contact["id"], email=contact["email"]))
        account.crm_cursor = page["cursor"]
        return account.crm_cursor


@router.put("/customers/{customer}/crm")
def connect(customer: str, body: dict[str, str]) -> None:
    with Session.begin() as session:
        session.get_one(Customer, customer).crm_token = body["token"]
    sync.delay(customer)
