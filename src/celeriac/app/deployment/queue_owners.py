"""Keeps the workers of two running deployments from consuming one queue.

A starting worker notes its plan's name and environment for each of its queues. That note refuses another deployment
only while the queue has a consumer, so a project can be renamed once its workers have stopped.
"""

from collections.abc import Collection
from contextlib import closing, suppress
from typing import NamedTuple

from celeriac.app.deployment.broker_notes import TIMEOUT_S, BrokerNotes
from celeriac.app.deployment.unanswered import note_unanswered
from celeriac.errors import BrokerError, StartRefused
from celeriac.flow.identity import short_sha256_digest
from celeriac.plan import Plan
from celeriac.plan.brokers import capabilities_of
from celeriac.redaction import redacted_url
from celeriac.system.alive import process_may_be_alive
from celeriac.system.deadlines import deadline
from celeriac.transports.registry import open_admin
from celeriac.transports.settings import BrokerSettings
from celeriac.units import format_names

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
    """The owners of some of a plan's queues, as they were when this object was created."""

    def __init__(self, plan: Plan, queues: Collection[str], timeout_s: float = TIMEOUT_S) -> None:
        self._plan = plan
        self._timeout_s = timeout_s
        environment = short_sha256_digest(plan.environment)[:8] if plan.environment else ""
        self._own = _Owner(short_sha256_digest(plan.name)[:12], environment)
        broker = capabilities_of(plan.broker)
        reports_consumers = broker.has_view or broker.has_management_api
        self._names = {
            queue: f"queue.{short_sha256_digest(queue)[:16]}"
            for queue in queues
            if reports_consumers and queue in plan.queues
        }
        self._broker = BrokerNotes(plan, timeout_s)
        self._notes = self._broker.read(list(self._names.values())) if self._names else None

    def find_rival(self) -> StartRefused | None:
        """Return an error if another deployment's workers are consuming one of the queues."""
        foreign = [
            queue
            for queue in self._names
            if (owner := self._owner_of(queue)) and owner.is_rival_of(self._own)
        ]
        shared = self._select_consumed(foreign) if foreign else []
        if not shared:
            return None
        return StartRefused(
            "APP-960",
            f"workers of a plan with another name or environment are consuming {format_names(shared, _MAX_NAMES)}, "
            "so each deployment would take the other's tasks.",
            at=redacted_url(self._plan.broker),
            fix="give this deployment its own broker, such as another Redis database, or queues with other names. "
            "If it replaces the other one, as after a rename, run `celeriac move --forget` with this plan. "
            "A worker that was killed on another host counts until its lease ends",
        )

    def take_over(self) -> None:
        """Note the plan as the owner of the queues. A failure is logged."""
        if self._notes is None:
            return
        changed = {}
        for queue, name in self._names.items():
            owner = self._owner_of(queue)
            is_kept = owner == self._own or (
                owner and not self._own.environment and owner.name == self._own.name
            )
            if not is_kept:
                changed[name] = "_".join(self._own)
        self._broker.write(changed)

    def _owner_of(self, queue: str) -> _Owner | None:
        fields = (self._notes or {}).get(self._names[queue], "").split("_")
        return _Owner(*fields) if len(fields) == len(_Owner._fields) else None

    def _select_consumed(self, queues: list[str]) -> list[str]:
        with (
            suppress(BrokerError),
            deadline(self._timeout_s),
            closing(open_admin(BrokerSettings.from_plan(self._plan))) as admin,
        ):
            if not admin.is_searchable:
                return [state.name for state in admin.queues(queues) if state.consumers]
            live = [
                consumer
                for consumer in admin.consumers()
                if not consumer.is_expired and process_may_be_alive(consumer.host, consumer.pid)
            ]
            return [queue for queue in queues if any(queue in consumer.queues for consumer in live)]
        note_unanswered("broker")
        return []
