"""A cancellation inside a Django transaction belongs to it, with or without the outbox's table."""

import pytest

from applications.django_site import PLAN, DjangoSite

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

CANCEL = """
import time
import celeriac
from django.db import transaction
from shop.tasks import pay

kept, cancelled = pay.delay("ann"), pay.delay("bob")
answer = []
for result in (kept, cancelled):
    with transaction.atomic():
        celeriac.Operator(pay.app).cancel(result.id)
        answer.append(result.state)
        transaction.set_rollback(result is kept)
while not cancelled.ready():
    time.sleep(0.05)
answer += [kept.state, cancelled.state]
"""


@pytest.mark.parametrize("is_migrated", [True, False], ids=["in the table", "in memory"])
def test_a_rollback_cancels_nothing(project, is_migrated):
    site = DjangoSite(project(plan=PLAN))
    if is_migrated:
        site.migrate()

    assert site.ask(CANCEL, within=250) == ["PENDING", "PENDING", "PENDING", "REVOKED"]
