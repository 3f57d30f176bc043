"""Keeps the tasks of one deployment from the workers of another, if both have the same queue.

A starting worker notes its plan's name and environment for each of its queues. That note refuses any process of another
deployment while the queue has a consumer. It also refuses a worker while the queue has tasks, as in a copied broker.
"""

from collections.abc import Callable, Collection, Sequence
from contextlib import closing, suppress
from typing import NamedTuple

from celeriac.app.deployment.broker_notes import TIMEOUT_S, BrokerNotes
from celeriac.app.deployment.store_record import StoreRecord
from celeriac.app.deployment.unanswered import note_unanswered
from celeriac.errors import BrokerError, StartRefused
from celeriac.flow.identity import short_sha256_digest
from celeriac.lazy_names import loaded_names
from celeriac.plan import Plan
from celeriac.plan.brokers import capabilities_of, is_host_local_store, is_postgres_url
from celeriac.plan.default_files import store_named
from celeriac.plan.stores import Store
from celeriac.redaction import redacted_url
from celeriac.system.alive import process_may_be_alive
from celeriac.system.deadlines import deadline
from celeriac.transports.registry import open_admin
from celeriac.transports.settings import BrokerSettings
from celeriac.units import format_names
lazy from celeriac.transports.admin import BrokerAdmin

__dir__ = loaded_names(globals())

_MAX_NAMES = 5


class _Owner(NamedTuple):
    """The digests of a plan's name and of its environment, which is empty if none is selected."""

    name: str
    environment: str

    def is_rival_of(self, other: _Owner) -> bool:
        # A deployment may be introducing CELERIAC_ENV.
        environments = {self.environment, other.environment} - {""}
        return self.name != other.name or len(environments) > 1


class QueueOwners:
    """The owners of some of a plan's queues, according to the broker's record.

    Args:
        record: The record, whose notes are read in the same request.
        queues: By default, the queues that the plan's pools consume. A plan can send to any other on purpose.
    """

    def __init__(self, record: StoreRecord, queues: Collection[str] | None = None) -> None:
        self._record = record
        self._plan = plan = record.plan
        environment = short_sha256_digest(plan.environment)[:8] if plan.environment else ""
        self._own = _Owner(short_sha256_digest(plan.name)[:12], environment)
        if queues is None:
            queues = list_consumed_queues(plan)
        broker = capabilities_of(plan.broker)
        reports_consumers = broker.has_view or broker.has_management_api
        self._names = {
            queue: f"queue.{short_sha256_digest(queue)[:16]}"
            for queue in sorted(queues)
            if reports_consumers and queue in plan.queues
        }
        self._notes = record.read_notes(list(self._names.values()))

    def list_taken(self) -> list[str]:
        """Return the queues that another deployment's workers are consuming."""
        return self._select_foreign(_select_consumed)

    def list_closed_to_sends(self) -> list[str]:
        """Return the taken queues, and those of a server whose workers have stopped but have another environment.

        Another name alone closes no queue, because the plan may have been renamed.
        """
        closed = set(self.list_taken())
        if not is_host_local_store(self._plan.broker):
            for queue in self._names:
                owner = self._owner_of(queue)
                if owner and owner.name == self._own.name and owner.is_rival_of(self._own):
                    closed.add(queue)
        return sorted(closed)

    def find_rival(self) -> StartRefused | None:
        """Return an error if another deployment's workers are consuming one of the queues."""
        taken = self.list_taken()
        return taken_queues_error(self._plan, taken) if taken else None

    def find_foreign_tasks(self) -> StartRefused | None:
        """Return an error if one of the queues has tasks, and another deployment's workers have consumed it last."""
        filled = self._select_foreign(_select_filled)
        if not filled:
            return None
        content = f"tasks in {format_names(filled, _MAX_NAMES)}"
        return foreign_work_error(store_named(self._plan, "broker"), content)

    def take_over(self) -> None:
        """Note the plan as the owner of the queues. A failure is logged."""
        if not self._record.is_available:
            return
        changed = {}
        for queue, name in self._names.items():
            owner = self._owner_of(queue)
            is_kept = owner == self._own or (
                owner and not self._own.environment and owner.name == self._own.name
            )
            if not is_kept:
                changed[name] = "_".join(self._own)
        BrokerNotes(self._plan, self._record.timeout_s).write(changed)

    def _owner_of(self, queue: str) -> _Owner | None:
        fields = self._notes.get(self._names[queue], "").split("_")
        return _Owner(*fields) if len(fields) == len(_Owner._fields) else None

    def _select_foreign(self, select: Callable[[BrokerAdmin, list[str]], list[str]]) -> list[str]:
        foreign = [
            queue
            for queue in self._names
            if (owner := self._owner_of(queue)) and owner.is_rival_of(self._own)
        ]
        return _ask_broker(self._plan, self._record.timeout_s, select, foreign) if foreign else []


def list_consumed_queues(plan: Plan) -> set[str]:
    """Return the queues of a plan's own workers. A pool without replicas can stand for another service's."""
    return {queue for pool in plan.pools.values() if pool.replica_range.max for queue in pool.queues}


def list_queues_with_tasks(plan: Plan, timeout_s: float = TIMEOUT_S) -> list[str]:
    """Return those of a plan's queues that have tasks in any state, or none if the broker is unavailable."""
    return _ask_broker(plan, timeout_s, _select_filled, list(plan.queues or [plan.default_queue]))


def _ask_broker(
    plan: Plan, timeout_s: float, select: Callable[[BrokerAdmin, list[str]], list[str]], queues: list[str]
) -> list[str]:
    with (
        suppress(BrokerError),
        deadline(timeout_s),
        closing(open_admin(BrokerSettings.from_plan(plan))) as admin,
    ):
        return select(admin, queues)
    note_unanswered("broker")
    return []


def _select_consumed(admin: BrokerAdmin, queues: list[str]) -> list[str]:
    if not admin.is_searchable:
        return [state.name for state in admin.queues(queues) if state.consumers]
    live = [
        consumer
        for consumer in admin.consumers()
        if not consumer.is_expired and process_may_be_alive(consumer.host, consumer.pid)
    ]
    return [queue for queue in queues if any(queue in consumer.queues for consumer in live)]


def _select_filled(admin: BrokerAdmin, queues: list[str]) -> list[str]:
    return [state.name for state in admin.queues(queues) if state.ready or state.delayed or state.unacked]


def taken_queues_error(plan: Plan, queues: Sequence[str]) -> StartRefused:
    """Return the error for a process whose queues another deployment's workers are consuming."""
    return StartRefused(
        "APP-960",
        f"workers of a plan with another name or environment consume {format_names(queues, _MAX_NAMES)}, "
        "so each deployment would take the other's tasks.",
        at=redacted_url(plan.broker),
        fix="give this deployment its own broker, such as another Redis database, or queues with other names. "
        "To only send to such a queue, list it only in a pool with replicas = 0. "
        "A canary needs the same name and CELERIAC_ENV as the other workers. "
        "If this deployment replaces the other one, as after a rename, run `celeriac move --forget` with this plan. "
        "A worker that was killed on another host counts until its lease ends",
    )


def foreign_work_error(store: Store, content: str) -> StartRefused:
    """Return the error for a process that would run the work that another deployment has left in a store."""
    empty = "another database"
    if is_postgres_url(store.url):
        empty = "this URL with ?schema=staging, or restore the copy without Celeriac's schema"
    return StartRefused(
        "APP-961",
        f"a plan with another name or environment has used this {store.title} last, or it is a copy of that plan's. "
        f"It holds {content}, which this deployment would run.",
        at=f"{store.key}, {redacted_url(store.url)}",
        fix=f"to leave them alone, set {store.key} to an empty store, such as {empty}. "
        "To run them here, as after a rename, run `celeriac move --forget` with this plan",
    )
