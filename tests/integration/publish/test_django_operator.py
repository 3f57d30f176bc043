"""An operator's change inside a Django transaction belongs to it, with or without the outbox's table."""

import pytest

from applications.django_site import PLAN, DjangoSite

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300), pytest.mark.sampled(one_in=3)]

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

REVOKE = """
from django.db import transaction
from shop.tasks import pay

kept, revoked = pay.delay("ann"), pay.delay("bob")
answer = []
for result in (kept, revoked):
    with transaction.atomic():
        result.revoke()
        answer.append(result.state)
        transaction.set_rollback(result is kept)
answer += [kept.state, revoked.state]
"""

SCHEDULE = """
import time
import celeriac
from django.db import transaction
from shop.tasks import pay

operator = celeriac.Operator(pay.app)
schedule = celeriac.Schedule(task=pay.name, every="1d", args=["ann"])
answer = []
for name in ("dropped", "kept"):
    with transaction.atomic():
        with transaction.atomic():
            operator.set_schedule("savepoint", schedule)
            transaction.set_rollback(True)
        answer.append(operator.delete_schedule("savepoint"))
        answer.append(operator.set_schedule(name, schedule))
        answer.append(operator.pause_schedule(name))
        answer.append(operator.get_schedule(name))
        transaction.set_rollback(name == "dropped")
while not any(report.state == "paused" for report in operator.schedules()):
    time.sleep(0.05)
answer.append([report.name for report in operator.schedules()])
"""


@pytest.mark.parametrize("is_migrated", [True, False], ids=["in the table", "in memory"])
def test_a_rollback_cancels_nothing(project, is_migrated):
    site = DjangoSite(project(plan=PLAN))
    if is_migrated:
        site.migrate()

    assert site.ask(CANCEL, within=250) == ["PENDING", "PENDING", "PENDING", "REVOKED"]


def test_revoke_takes_effect_in_the_commit_and_not_after_a_rollback(project):
    site = DjangoSite(project(plan=PLAN))
    site.migrate()

    assert site.ask(REVOKE, within=250) == ["PENDING", "PENDING", "PENDING", "REVOKED"]


@pytest.mark.parametrize("is_migrated", [True, False], ids=["in the table", "in memory"])
def test_a_rollback_changes_no_schedule(project, is_migrated):
    site = DjangoSite(project(plan=PLAN))
    if is_migrated:
        site.migrate()
    else:
        assert site.manage("migrate", "django_celery_beat").returncode == 0

    assert site.ask(SCHEDULE, within=250) == [*[False, True, True, None] * 2, ["kept"]]
