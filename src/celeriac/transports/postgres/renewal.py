"""Lease renewals whose cost does not grow while an old snapshot prevents vacuum.

Every renewal leaves a dead row. `celeriac_renew` reads all of them, and even the primary key leads through all of one
consumer's. A punctual renewal therefore updates its row by address. `celeriac_renew` is called only after an outage,
and when a survey of the leases has found an expired one.
"""

import time
from collections.abc import Sequence

from celeriac.events import emit
from celeriac.transports.lease_timing import DEFAULT_LEASE_S, LeaseTiming
from celeriac.transports.postgres.database import BrokerDatabase
from celeriac.transports.postgres.rows import to_postgres_array_literal
from celeriac.transports.postgres.schema import NOW
lazy from celeriac.transports.postgres.transport import Transport

#: A survey is due when the first lease may have expired, or after this time, because a new lease may be shorter.
_SURVEY_EVERY_S = 6.0
#: The consumer with the lowest id is never slowed down. The next may read this many pages a second, the third half as
#: many, and so on. All surveys of a bloated table together then cost little more than those of a few consumers.
_PAGES_PER_S, _LONGEST_PAUSE_S = 2000, 60.0

#: Adding 0 keeps the planner from using the primary key.
_EXTEND = f"""
UPDATE {{schema}}.celeriac_consumers SET renewed = {NOW}, expires = {NOW} + lease_s, running = %s::bigint[]
WHERE ctid = %s::tid AND id + 0 = %s AND renewed > {NOW} - %s RETURNING ctid::text
"""
_LOCATE = "SELECT ctid::text FROM {schema}.celeriac_consumers WHERE id = %s"
_SURVEY = f"""
SELECT min(expires) - {NOW}, min(lease_s), count(*) FILTER (WHERE id < %s), pg_relation_size(min(tableoid)) / 8192
FROM {{schema}}.celeriac_consumers HAVING count(*) > 0
"""
_REQUEUE_LOST = """
SELECT {schema}.celeriac_requeue(jsonb_build_object(claim, array_agg(id)::text), false, 0)
FROM {schema}.celeriac_messages WHERE owner = %s AND claim = ANY(%s::bigint[]) GROUP BY claim
"""


class LeaseRenewer:
    """Renews one lease, and reaps those of dead consumers.

    Attributes:
        is_first: Whether this consumer has the lowest id.
    """

    def __init__(self, transport: Transport, database: BrokerDatabase) -> None:
        self._transport = transport
        self._database = database
        self._address: str | None = None
        self._shortest_lease_s = database.options.lease
        self._survey_at = 0.0
        self.is_first = False

    @property
    def is_survey_due(self) -> bool:
        """Whether the next renewal looks for expired leases."""
        return time.monotonic() >= self._survey_at

    def renew(self, consumer: int, running: Sequence[int] = (), lost_fetches: Sequence[int] = ()) -> bool:
        """Renew the lease, or return False if it has been reaped.

        Args:
            running: The ids of the messages whose tasks have started.
            lost_fetches: The fetches whose replies never arrived. Their messages are requeued.
        """
        execute, ids = self._database.execute_creating_tables, to_postgres_array_literal(running)
        # A longer gap may have been an outage, for which `celeriac_renew` extends the other leases.
        gap_s = LeaseTiming(min(self._shortest_lease_s, DEFAULT_LEASE_S)).outage_after_s
        rows = execute(_EXTEND, (ids, self._address, consumer, gap_s)) if self._address else []
        if not rows or (self.is_survey_due and self._has_expired_lease(consumer)):
            ((reply,),) = execute("SELECT * FROM {schema}.celeriac_renew(%s, %s, NULL)", (consumer, ids))
            for name, returned in reply["reaped"]:
                if returned:
                    emit("broker", "broker.lease_lapsed", consumer=name, returned=returned)
            self._transport.notify_queue_consumers(reply["requeued"])
            self.is_first = bool(reply["sweeps"])
            rows = execute(_LOCATE, (consumer,))
        self._address = rows[0][0] if rows else None
        if lost_fetches:
            requeued = execute(_REQUEUE_LOST, (consumer, to_postgres_array_literal(lost_fetches)))
            self._transport.notify_queue_consumers(queue for (queue,) in requeued)
        return bool(rows)

    def _has_expired_lease(self, consumer: int) -> bool:
        requested_at = time.monotonic()
        rows = self._database.execute_creating_tables(_SURVEY, (consumer,))
        if not rows:
            return True
        left_s, self._shortest_lease_s, rank, pages = rows[0]
        self.is_first = rank == 0
        pause_s = min(rank * pages / _PAGES_PER_S, _LONGEST_PAUSE_S)
        self._survey_at = requested_at + max(min(left_s, _SURVEY_EVERY_S), pause_s)
        return bool(left_s < 0)
