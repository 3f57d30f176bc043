"""Copies the uniqueness claims of waiting tasks to another coordination store.

A task that has already started would never end its claim in the new store, and later calls would join it and be lost.
So a claim is copied as unsent, which no call joins, and is confirmed only if its task is then found waiting.
Claims that hold a call move with the blocked tasks.
"""

from collections.abc import Mapping
from itertools import batched

from celery import Celery
from msgspec.structs import replace

from celeriac.app.pending_stores import PendingTasks
from celeriac.coordination import tables_exist
from celeriac.flow import get_flow_control
from celeriac.flow.blocked.export import is_same_store
from celeriac.flow.context import FlowContext
from celeriac.flow.merging.claim_store import UniquenessClaimStore
from celeriac.flow.merging.claims import PublishedMessageInfo, UniquenessClaim
from celeriac.flow.merging.unique import iter_claims
from celeriac.pending import TaskFilter

_CHUNK = 500


def copy_waiting_claims(source: FlowContext, app: Celery) -> None:
    """Copy the claims of the tasks that are waiting in the stores of `app`. Call this after the tasks have moved."""
    target = get_flow_control(app)
    if not tables_exist(source.plan.coordination, source.plan.folder) or is_same_store(
        source, target.context
    ):
        return
    store = target.unique.claims
    claims = (item for item in iter_claims(source.store, source.names) if _can_copy(store, *item))
    for chunk in batched(claims, _CHUNK):
        _copy_claims(app, store, dict(chunk))


def _can_copy(target: UniquenessClaimStore, name: str, claim: UniquenessClaim) -> bool:
    if not claim.is_sent or claim.held or claim.to_send or claim.ends_at:
        return False
    # The waiting message of a task with several revisions may be an outdated one, which ends no claim.
    if claim.edition or claim.issued or target.oldest_runnable_revision(claim.task_id):
        return False
    return target.load_claim(name) is None


def _copy_claims(app: Celery, target: UniquenessClaimStore, claims: Mapping[str, UniquenessClaim]) -> None:
    for name, claim in claims.items():
        target.import_claim(name, replace(claim, is_sent=False))
    wanted = TaskFilter(ids=frozenset(claim.task_id for claim in claims.values()))
    with PendingTasks.of(app) as pending:
        waiting = {task.id for task in pending.scan(wanted, states=["ready", "scheduled", "blocked"]).tasks}
    for name, claim in claims.items():
        if claim.task_id in waiting:
            published = PublishedMessageInfo(
                claim.task_id, claim.edition, claim.queue, claim.due, claim.expires_at, claim.has_countdown
            )
            target.confirm_published(name, published)
        else:
            target.remove_unsent_claim(name, claim.task_id)
