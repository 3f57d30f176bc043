"""Permit queues in SQL. Each change is one transaction that locks the rows of its limits, in order of their names."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from datetime import timedelta
from typing import TYPE_CHECKING, Any, NamedTuple, TypeVar

from sqlalchemy import ColumnElement, Connection, bindparam, exists, func, or_, select

from celeriac.coordination.parked_sql import (
    count_parked_by_limit,
    read_next_of_group,
    read_next_parked,
    summarize_groups,
)
from celeriac.coordination.permits import (
    ALIAS_SEPARATOR,
    IDLE_SWEEP_AFTER,
    MAX_HANDOFFS,
    REFUSED,
    RESEND_AFTER,
    AcquirePermitResult,
    Classify,
    ConcurrencyPermitRequest,
    LimitDueForSweep,
    LimitUsage,
    ParkedGroupSummary,
    ParkedMessage,
    ParkedTaskTransfer,
    ParkTaskRequest,
    ParkTasksResult,
    Permit,
    make_second_ticket_for_task,
    summarize_parked_positions,
)
from celeriac.coordination.tables import IS_HANDOFF, IS_PARKED, limits, permits
from celeriac.errors import CoordinationUnavailable
from celeriac.system.deadlines import time_left_s

if TYPE_CHECKING:
    from sqlalchemy import Select

T = TypeVar("T")
#: Rows per statement or transaction. Other processes wait for the locked limits meanwhile.
_CHUNK = 500

_row = permits.c
_NOT_RUNNING = _row.is_running.is_(False)
#: Every permit expires. Without the comparison, an analyzed SQLite file with one long line is scanned.
_RUNNING = _row.is_running.is_(True) & (_row.lapses_at > 0)
_PARKED = _NOT_RUNNING & IS_PARKED
#: Includes hand-offs. The comparison lets the index skip the parked rows.
_RESERVED = _NOT_RUNNING & (_row.lapses_at > 0)
#: PostgreSQL sorts all of a limit's parked tasks, unless the order includes the index's constant columns.
_LINE_ORDER = (_row.is_running, _row.lapses_at, _row.place)
_STORED = select(_row.limit_name, _row.who, _row.message)


class DatabaseAccessors(NamedTuple):
    """The functions through which the permit store accesses the SQL coordination database.

    Attributes:
        reading: Opens a connection.
        writing: Opens a transaction. With `survives_power_loss=False` its commit does not wait for the disk.
        clock: Returns a SQL expression for the store's time.
        now: Reads the store's time.
        insert: The dialect's `insert`, which supports ON CONFLICT.
    """

    reading: Callable[[], AbstractContextManager[Connection]]
    writing: Callable[..., AbstractContextManager[Connection]]
    clock: Callable[[], ColumnElement[float]]
    now: Callable[[Connection], float]
    insert: Callable[..., Any]


class _PermitOrReservationRow(NamedTuple):
    """A row that counts against the capacity: a permit, a reservation or a hand-off."""

    ticket: str
    is_running: bool
    run: str | None
    place: int | None
    expires_at: float
    has_message: bool


_ACTIVE_COLUMNS = (_row.who, _row.is_running, _row.run, _row.place, _row.lapses_at, _row.message.is_not(None))
_LOAD_ACTIVE = (
    select(*_ACTIVE_COLUMNS)
    .where(_row.limit_name == bindparam("name"), _RUNNING)
    .union_all(select(*_ACTIVE_COLUMNS).where(_row.limit_name == bindparam("name"), _RESERVED))
)
_FIRST_PLACE = (
    select(_row.place).where(_row.limit_name == bindparam("name"), _PARKED).order_by(*_LINE_ORDER).limit(1)
)
_ONE_ROW = (
    _row.limit_name == bindparam("name"),
    _row.who == bindparam("ticket"),
    _row.is_running == bindparam("running"),
)
_DELETE_ROW = permits.delete().where(*_ONE_ROW)
_LOAD_MESSAGE = select(_row.message).where(*_ONE_ROW)


class _RowLockedLimit:
    """A limit with its permits and reservations. Its row is locked until the transaction ends.

    Args:
        capacity: Its new capacity, or None to keep the stored one.
    """

    def __init__(
        self, database: DatabaseAccessors, connection: Connection, name: str, capacity: int | None
    ) -> None:
        self._database = database
        self._execute = connection.execute
        self.name = name
        idle_until = database.clock() + IDLE_SWEEP_AFTER.total_seconds()
        created = database.insert(limits).values(name=name, most=capacity or 0, look_at=idle_until)
        change = {"name": limits.c.name} if capacity is None else {"most": capacity}
        locked = created.on_conflict_do_update(index_elements=["name"], set_=change)
        # The time is read after the wait for the lock, which may have been long.
        self.capacity, self._sweep_at, self.now = self._execute(
            locked.returning(limits.c.most, limits.c.look_at, database.clock().label("now"))
        ).one()
        rows = [_PermitOrReservationRow(*row) for row in self._execute(_LOAD_ACTIVE, {"name": name})]
        self.running = {row.ticket: row for row in rows if row.is_running}
        self.reserved = {row.ticket: row for row in rows if not row.is_running}

    @property
    def free_permit_count(self) -> int:
        return int(self.capacity) - len(self.running) - len(self.reserved)

    def first_parked_task_position(self) -> int | None:
        place: int | None = self._execute(_FIRST_PLACE, {"name": self.name}).scalar()
        return place

    def read_parked_message(self, ticket: str) -> bytes:
        return bytes(
            self._execute(_LOAD_MESSAGE, self._row_key_parameters(ticket, is_running=False)).scalar_one()
        )

    def upsert_rows(self, rows: Sequence[Mapping[str, Any]]) -> None:
        """Insert or replace rows. Omitted columns become NULL."""
        if not rows:
            return
        insert = self._database.insert(permits)
        columns = ("run", "place", "lapses_at", "message", "task_group")
        replace = insert.on_conflict_do_update(
            index_elements=["limit_name", "who", "is_running"],
            set_={column: insert.excluded[column] for column in columns},
        )
        defaults = {**dict.fromkeys(columns), "limit_name": self.name, "is_running": False}
        self._execute(replace, [{**defaults, **row} for row in rows])

    def add_reservations(self, tickets: Iterable[str], ttl: timedelta, run: str | None = None) -> None:
        until = self.now + ttl.total_seconds()
        rows = {ticket: _PermitOrReservationRow(ticket, False, run, None, until, False) for ticket in tickets}
        self.upsert_rows([{"who": ticket, "run": run, "lapses_at": until} for ticket in rows])
        self.reserved.update(rows)

    def write_permit_lease(self, ticket: str, run: str | None, seconds: float, grace_ms: int | None) -> None:
        until = self.now + seconds
        self.upsert_rows(
            [{"who": ticket, "is_running": True, "run": run, "place": grace_ms, "lapses_at": until}]
        )
        self.running[ticket] = _PermitOrReservationRow(ticket, True, run, grace_ms, until, False)

    def delete_row(self, row: _PermitOrReservationRow) -> None:
        self._execute(_DELETE_ROW, self._row_key_parameters(row.ticket, is_running=row.is_running))
        del (self.running if row.is_running else self.reserved)[row.ticket]

    def remove_reservation(self, ticket: str, place: int | None) -> bool:
        """Remove a reservation. A hand-off of another message with this ticket stays: it has another place."""
        row = self.reserved.get(ticket)
        if row is None:
            return False
        if row.has_message and (place is None or str(place).encode() not in self.read_parked_message(ticket)):
            return False
        self.delete_row(row)
        return True

    def expire_leases(self) -> None:
        for row in [row for row in self.running.values() if row.expires_at <= self.now]:
            if row.place is None:
                self.delete_row(row)
            else:
                self.write_permit_lease(row.ticket, row.run, row.place / 1000, None)

    def release_tasks_for_free_permits(self, *, expire: bool = False) -> list[ParkedMessage]:
        self.expire_leases()
        handoffs: list[ParkedMessage] = []
        for row in [row for row in self.reserved.values() if row.expires_at <= self.now]:
            if row.has_message:
                if len(handoffs) < MAX_HANDOFFS:
                    handoffs.append(
                        ParkedMessage(self.name, row.ticket, self.read_parked_message(row.ticket))
                    )
            elif expire or row.run == REFUSED:
                self.delete_row(row)
        available = min(self.free_permit_count, MAX_HANDOFFS - len(handoffs))
        if available > 0:
            handoffs += _parse_parked_messages(self._execute(_first_parked_query(self.name, available)))
        if handoffs:
            until, tickets = self.now + RESEND_AFTER.total_seconds(), [item.ticket for item in handoffs]
            conditions = _row.limit_name == self.name, _row.who.in_(tickets), _NOT_RUNNING
            self._execute(permits.update().where(*conditions).values(lapses_at=until))
            self.reserved.update(
                {item: _PermitOrReservationRow(item, False, None, None, until, True) for item in tickets}
            )
        active = [*self.running.values(), *self.reserved.values()]
        if not active:
            self.delete_if_unused()
        elif any(row.has_message for row in active) or self.first_parked_task_position() is not None:
            self.schedule_sweep_at(min(row.expires_at for row in active))
        else:
            self.schedule_sweep_at(self.now + IDLE_SWEEP_AFTER.total_seconds())
        return handoffs

    def schedule_sweep_at(self, sweep_at: float) -> None:
        if sweep_at != self._sweep_at:
            self._sweep_at = sweep_at
            self._execute(limits.update().where(limits.c.name == self.name).values(look_at=sweep_at))

    def schedule_sweep_within(self, delay: timedelta) -> None:
        self.schedule_sweep_at(min(self._sweep_at, self.now + delay.total_seconds()))

    def is_unused(self) -> bool:
        return not self.running and not self.reserved and self.first_parked_task_position() is None

    def delete_if_unused(self) -> None:
        if self.is_unused():
            self._execute(limits.delete().where(limits.c.name == self.name))

    def _row_key_parameters(self, ticket: str, *, is_running: bool) -> dict[str, Any]:
        return {"name": self.name, "ticket": ticket, "running": is_running}


class SqlPermitStore:
    """The `PermitStore` protocol on SQLite and PostgreSQL."""

    def __init__(self, database: DatabaseAccessors) -> None:
        self._database = database

    def reserve_permits(self, applicants: Sequence[ConcurrencyPermitRequest], ttl: timedelta) -> list[bool]:
        granted: list[bool] = []
        for chunk in _split_into_chunks(applicants):
            with self._transaction_locking_limits({request.limit: request.capacity for request in chunk}) as (
                connection,
                locked,
            ):
                parked = select(_row.limit_name, _row.who).where(
                    _row.who.in_([request.ticket for request in chunk])
                )
                taken = set(map(tuple, connection.execute(parked.where(_row.message.is_not(None)))))
                first_places = {name: limit.first_parked_task_position() for name, limit in locked.items()}
                tickets: dict[str, list[str]] = defaultdict(list)
                for name, _, ticket, place in chunk:
                    limit, first_place = locked[name], first_places[name]
                    row = limit.reserved.get(ticket)
                    is_next = limit.free_permit_count + (row is not None) > 0 and (
                        first_place is None or place <= first_place
                    )
                    is_reserved = row is not None and row.run != REFUSED
                    granted.append((is_reserved or is_next) and (name, ticket) not in taken)
                    if granted[-1]:
                        tickets[name].append(ticket)
                        limit.reserved[ticket] = _PermitOrReservationRow(
                            ticket, False, None, None, limit.now, False
                        )
                for name, limit in locked.items():
                    limit.add_reservations(tickets[name], ttl)
                    limit.delete_if_unused()
                _raise_if_caller_gave_up(connection)
        return granted

    def park_tasks(self, entries: Sequence[ParkTaskRequest], *, is_new: bool = True) -> ParkTasksResult:
        result = ParkTasksResult([], [])
        for number, chunk in enumerate(_split_into_chunks(entries)):
            capacities = {entry.applicant.limit: entry.applicant.capacity for entry in chunk}
            with self._transaction_locking_limits(capacities, is_durable=True) as (connection, locked):
                stored = select(_row.who, _row.limit_name, _row.place, _row.task_group, _row.lapses_at).where(
                    _row.who.in_([entry.applicant.ticket for entry in chunk]), _row.message.is_not(None)
                )
                stored_rows: dict[str, list[tuple[Any, ...]]] = defaultdict(list)
                for ticket, *occupant in connection.execute(stored):
                    stored_rows[ticket].append(tuple(occupant))
                rows: dict[str, dict[str, dict[str, Any]]] = defaultdict(dict)
                for index, ((name, _, ticket, place), group, message, sweep_after) in enumerate(chunk):
                    same = (name, place, group, None)
                    if any(row != same and (row[0] == name or row[3] is None) for row in stored_rows[ticket]):
                        result.conflicts.append(number * _CHUNK + index)
                        continue
                    stored_rows[ticket].append(same)
                    rows[name][ticket] = {
                        "who": ticket,
                        "place": place,
                        "message": message,
                        "task_group": group,
                    }
                    limit = locked[name]
                    if len(rows[name]) == 1 and limit.is_unused():
                        limit.schedule_sweep_at(limit.now + sweep_after.total_seconds())
                    limit.schedule_sweep_within(sweep_after)
                    limit.reserved.pop(ticket, None)
                for name, limit in locked.items():
                    limit.upsert_rows(list(rows[name].values()))
                    result.handoffs.extend(limit.release_tasks_for_free_permits())
                _raise_if_caller_gave_up(connection)
        return result

    def transfer_parked_tasks(
        self, transfers: Sequence[ParkedTaskTransfer], sweep_after: timedelta
    ) -> list[bool]:
        applied: list[bool] = []
        for chunk in _split_into_chunks(transfers):
            sources = dict.fromkeys(move.limit for move in chunk)
            targets = dict.fromkeys((move.handoff.limit for move in chunk), 0)
            with self._transaction_locking_limits({**sources, **targets}, is_durable=True) as (
                connection,
                locked,
            ):
                for source, tickets, (target, ticket, message) in chunk:
                    conditions = _row.limit_name == source, _row.who.in_(tickets), _PARKED
                    # Release e689fc88 withdraws a task without locking its limit.
                    found = connection.execute(select(_row.who).where(*conditions).with_for_update()).all()
                    applied.append(len(found) == len(tickets))
                    if applied[-1]:
                        connection.execute(permits.delete().where(*conditions))
                        limit = locked[target]
                        until = limit.now + RESEND_AFTER.total_seconds()
                        limit.upsert_rows([{"who": ticket, "lapses_at": until, "message": message}])
                        limit.reserved[ticket] = _PermitOrReservationRow(
                            ticket, False, None, None, until, True
                        )
                        limit.schedule_sweep_within(RESEND_AFTER)
                        locked[source].schedule_sweep_at(limit.now + sweep_after.total_seconds())
                for limit in locked.values():
                    limit.delete_if_unused()
        return applied

    def confirm_released_tasks_published(
        self, handoffs: Sequence[tuple[ParkedMessage, timedelta]]
    ) -> list[ParkedMessage]:
        next_handoffs: list[ParkedMessage] = []
        for chunk in _split_into_chunks(handoffs):
            with self._transaction_locking_limits(dict.fromkeys(handoff.limit for handoff, _ in chunk)) as (
                _,
                locked,
            ):
                for (name, ticket, message), ttl in chunk:
                    limit = locked[name]
                    row = limit.reserved.get(ticket)
                    if row is None or not row.has_message or limit.read_parked_message(ticket) != message:
                        continue
                    if ttl:
                        limit.add_reservations([ticket], ttl)
                    else:
                        limit.delete_row(row)
                for limit in locked.values():
                    next_handoffs += limit.release_tasks_for_free_permits()
        return next_handoffs

    def acquire(
        self, applicant: ConcurrencyPermitRequest, run: str, ttl: timedelta, dead_run: str = ""
    ) -> AcquirePermitResult:
        name, capacity, ticket, place = applicant
        with self._transaction_locking_limits({name: capacity}) as (_, locked):
            limit = locked[name]
            limit.expire_leases()
            was_reserved = limit.remove_reservation(ticket, place)
            holder = limit.running.get(ticket)
            takes_over = holder is not None and holder.run == dead_run
            if holder is not None and takes_over:
                limit.delete_row(holder)
            rival = "" if holder is None or takes_over else holder.run or ""
            is_next = (
                was_reserved
                or takes_over
                or (first := limit.first_parked_task_position()) is None
                or place <= first
            )
            if not is_next or len(limit.running) >= capacity:
                if was_reserved and not rival:
                    limit.add_reservations([ticket], RESEND_AFTER, REFUSED)
                limit.delete_if_unused()
                return AcquirePermitResult(None, rival)
            permit = Permit(name, make_second_ticket_for_task(ticket, run) if rival else ticket, run)
            limit.write_permit_lease(permit.ticket, run, ttl.total_seconds(), _permit_grace_period_ms(ttl))
            limit.schedule_sweep_within(ttl)
            return AcquirePermitResult(permit, rival)

    def renew(self, held: Sequence[Permit], ttl: timedelta) -> list[bool]:
        renewed: list[bool] = []
        with self._transaction_locking_limits(dict.fromkeys(permit.limit for permit in held)) as (_, locked):
            for name, ticket, run in held:
                row = locked[name].running.get(ticket)
                renewed.append(row is not None and row.run == run)
                if renewed[-1]:
                    locked[name].write_permit_lease(
                        ticket, run, ttl.total_seconds(), _permit_grace_period_ms(ttl)
                    )
            for limit in locked.values():
                limit.delete_if_unused()
        return renewed

    def release(self, *held: Permit, reserve_for: timedelta = timedelta()) -> list[ParkedMessage]:
        names = dict.fromkeys(permit.limit for permit in held)
        with self._transaction_locking_limits(names) as (connection, locked):
            for name, ticket, run in held:
                limit = locked[name]
                row = limit.running.get(ticket)
                if row is None or row.run != run:
                    continue
                limit.delete_row(row)
                stored = _STORED.where(_row.limit_name == name, _row.who == ticket, _row.message.is_not(None))
                if reserve_for and connection.execute(stored).first() is None:
                    limit.add_reservations([ticket], reserve_for)
            return [
                handoff for limit in locked.values() for handoff in limit.release_tasks_for_free_permits()
            ]

    def cancel_reservation(self, limit: str, ticket: str, place: int | None) -> list[ParkedMessage]:
        with self._transaction_locking_limits({limit: None}) as (_, locked):
            locked[limit].remove_reservation(ticket, place)
            return locked[limit].release_tasks_for_free_permits()

    def release_next_parked_tasks(
        self, limit: str, capacity: int | None = None, *, expire: bool = False
    ) -> list[ParkedMessage]:
        with self._transaction_locking_limits({limit: capacity}) as (_, locked):
            return locked[limit].release_tasks_for_free_permits(expire=expire)

    def limits_due_for_sweep(self, prefixes: Sequence[str], count: int) -> list[LimitDueForSweep]:
        first = (
            select(_row.place)
            .where(_row.limit_name == limits.c.name, _PARKED)
            .order_by(*_LINE_ORDER)
            .limit(1)
        )
        other = permits.alias()
        is_parked_elsewhere = exists().where(other.c.who == _row.who, other.c.lapses_at.is_(None))
        with self._database.reading() as connection:
            now = self._database.now(connection)
            found = connection.execute(
                select(
                    limits.c.name,
                    limits.c.most,
                    first.with_only_columns(_row.task_group).scalar_subquery(),
                    first.scalar_subquery(),
                )
                .where(
                    # Without statistics, PostgreSQL uses the index only if the range has both ends.
                    limits.c.look_at.between(0, now),
                    or_(*(_starts_with_condition(limits.c.name, prefix) for prefix in prefixes)),
                )
                .order_by(limits.c.look_at)
                .limit(count)
            ).all()
            active: dict[str, list[tuple[_PermitOrReservationRow, bool]]] = defaultdict(list)
            for names in _split_into_chunks([row[0] for row in found]):
                for state in (_RUNNING, _RESERVED):
                    rows = select(_row.limit_name, is_parked_elsewhere, *_ACTIVE_COLUMNS)
                    for name, is_parked, *row in connection.execute(
                        rows.where(_row.limit_name.in_(names), state)
                    ):
                        active[name].append((_PermitOrReservationRow(*row), is_parked))
        due = []
        for name, capacity, group, first_place in found:
            expired = [(row, is_parked) for row, is_parked in active[name] if row.expires_at <= now]
            has_work = (first_place is not None and capacity > len(active[name])) or any(
                row.is_running or row.has_message or row.run == REFUSED for row, _ in expired
            )
            ages = [
                now - row.expires_at for row, is_parked in expired if not row.is_running and not is_parked
            ]
            due.append(LimitDueForSweep(name, group or "", first_place, has_work, max(ages, default=None)))
        return due

    def seconds_until_sweep(self, prefix: str) -> float:
        query = select(func.min(limits.c.look_at) - self._database.clock())
        ((left_s,),) = self._fetch_rows(query.where(_starts_with_condition(limits.c.name, prefix)))
        return math.inf if left_s is None else float(left_s)

    def postpone_sweeps(self, delays: Mapping[str, timedelta]) -> None:
        if not delays:
            return
        with self._database.writing(survives_power_loss=False) as connection:
            now = self._database.now(connection)
            update = limits.update().where(limits.c.name == bindparam("due"), limits.c.look_at <= now)
            rows = [{"due": name, "look_at": now + delays[name].total_seconds()} for name in sorted(delays)]
            connection.execute(update, rows)

    def read_limit_usage(self, names: Sequence[str]) -> list[LimitUsage]:
        counts = [func.count(_row.who).filter(state) for state in (_RUNNING, _RESERVED, _PARKED)]
        query = (
            select(limits.c.name, limits.c.most, *counts)
            .outerjoin(permits, _row.limit_name == limits.c.name)
            .group_by(limits.c.name, limits.c.most)
        )
        with self._database.reading() as connection:
            rows = [
                row
                for item in _split_into_chunks(names)
                for row in connection.execute(query.where(limits.c.name.in_(item)))
            ]
        found = {row[0]: LimitUsage(*row) for row in rows}
        return [found.get(name, LimitUsage(name, 0, 0, 0, 0)) for name in names]

    def estimate_limit_usage(self, names: Sequence[str]) -> dict[LimitUsage, bool]:
        holders = (
            select(func.count()).where(_row.limit_name == limits.c.name, state).scalar_subquery()
            for state in (_RUNNING, _RESERVED)
        )
        query = select(limits.c.name, limits.c.most, *holders)
        found = {}
        with self._database.reading() as connection:
            for chunk in _split_into_chunks(names):
                sizes = count_parked_by_limit(connection, chunk)
                for name, capacity, running, reserved in connection.execute(
                    query.where(limits.c.name.in_(chunk))
                ):
                    parked, is_estimated = sizes.get(name, (0, False))
                    found[LimitUsage(name, capacity, running, reserved, parked)] = is_estimated
        return found

    def running_and_reserved_tickets(self, limit: str) -> list[str]:
        with self._database.reading() as connection:
            rows = [
                _PermitOrReservationRow(*row) for row in connection.execute(_LOAD_ACTIVE, {"name": limit})
            ]
        return [row.ticket for row in sorted(rows, key=lambda row: (not row.is_running, row.expires_at))]

    def active_limit_names(self, prefix: str, count: int) -> list[str]:
        query = select(limits.c.name).where(_starts_with_condition(limits.c.name, prefix))
        return [name for (name,) in self._fetch_rows(query.order_by(limits.c.name).limit(count))]

    def count_active_limits(self) -> int:
        return int(self._fetch_rows(select(func.count()).select_from(limits))[0][0])

    def find_parked_task(self, task_id: str) -> tuple[ParkedMessage, int] | None:
        # An alias has a suffix of hexadecimal digits, so it is in this range under every collation.
        alias = task_id + ALIAS_SEPARATOR
        is_alias = _row.who.between(alias, alias + "g") & _starts_with_condition(_row.who, alias)
        query = _STORED.add_columns(_row.place).where(IS_PARKED)
        with self._database.reading() as connection:
            found = (
                connection.execute(query.where(_row.who == task_id)).first()
                or connection.execute(query.where(is_alias)).first()
            )
            if found is None:
                return None
            limit, ticket, message, place = found
            is_ahead = (_row.place < place) | ((_row.place == place) & (_row.who < ticket))
            ahead = select(func.count()).where(_row.limit_name == limit, _PARKED, is_ahead)
            return ParkedMessage(limit, ticket, bytes(message)), connection.execute(ahead).scalar_one()

    def first_parked_messages(self, limit: str, count: int) -> list[ParkedMessage]:
        return _parse_parked_messages(self._fetch_rows(_first_parked_query(limit, count)))

    def iter_parked_messages(
        self, prefix: str, groups: Sequence[str] | None = None
    ) -> Iterator[ParkedMessage]:
        if groups is not None:
            # The tasks that release e689fc88 has parked have no group.
            scans = (self._iter_pages(read_next_of_group, group) for group in (None, *groups))
            return (stored for scan in scans for stored in scan if stored.limit.startswith(prefix))
        # PostgreSQL expects few rows to match the bare comparison, and would then sort the table for each page.
        has_prefix = func.coalesce(_starts_with_condition(_row.limit_name, prefix), False)
        return self._iter_pages(read_next_parked, has_prefix)

    def released_unconfirmed_tasks(self, prefix: str) -> list[ParkedMessage]:
        return _parse_parked_messages(
            self._fetch_rows(_STORED.where(IS_HANDOFF, _starts_with_condition(_row.limit_name, prefix)))
        )

    def remove_parked_task(self, limit: str, ticket: str) -> bool:
        with self._transaction_locking_limits({limit: None}) as (connection, locked):
            delete = permits.delete().where(_row.limit_name == limit, _row.who == ticket, _PARKED)
            was_parked = connection.execute(delete).rowcount == 1
            locked[limit].delete_if_unused()
            return was_parked

    def groups_with_parked_tasks(self) -> list[str]:
        # One index lookup for each group, where DISTINCT would read every row.
        next_group_query = select(func.min(_row.task_group)).where(
            IS_PARKED, _row.task_group > bindparam("after")
        )
        groups = [""]
        with self._database.reading() as connection:
            while (group := connection.execute(next_group_query, {"after": groups[-1]}).scalar()) is not None:
                groups.append(group)
        return groups[1:]

    def limits_of_parked_group(self, group: str, count: int) -> list[str]:
        query = select(_row.limit_name).where(IS_PARKED, _row.task_group == group)
        return list(
            dict.fromkeys(name for (name,) in self._fetch_rows(query.order_by(_row.place).limit(count)))
        )

    def summarize_parked_groups(
        self, prefix: str, place: int, classify: Classify
    ) -> list[ParkedGroupSummary]:
        with self._database.reading() as connection:
            rows = summarize_groups(connection, place)
        places: dict[str, list[int]] = defaultdict(list)
        if any(row[0] is None for row in rows):
            for group, position in map(classify, self._parked_rows_without_group(prefix)):
                places[group].append(position)
        summaries = {item.group: item for item in summarize_parked_positions(places, place)}
        for group, parked, first_place, reached, is_estimated in rows:
            if group is not None and group.startswith(prefix):
                other = summaries.get(group, ParkedGroupSummary(group, 0, first_place, 0))
                summaries[group] = ParkedGroupSummary(
                    group,
                    parked + other.parked,
                    min(first_place, other.first_place),
                    reached + other.reached,
                    is_estimated,
                )
        return list(summaries.values())

    def count_parked_tasks(self, groups: Sequence[str]) -> int:
        return int(self._fetch_rows(select(func.count()).where(IS_PARKED, _row.task_group.in_(groups)))[0][0])

    def rebuild_parked_group_index(self, prefix: str, classify: Classify) -> None:
        for chunk in _split_into_chunks(list(self._parked_rows_without_group(prefix))):
            with self._transaction_locking_limits(dict.fromkeys(item.limit for item in chunk)) as (
                connection,
                locked,
            ):
                for stored in chunk:
                    group, place = classify(stored)
                    row = _row.limit_name == stored.limit, _row.who == stored.ticket, _PARKED
                    connection.execute(permits.update().where(*row).values(task_group=group, place=place))
                for limit in locked.values():
                    limit.delete_if_unused()

    def _parked_rows_without_group(self, prefix: str) -> Iterator[ParkedMessage]:
        return self._iter_pages(
            read_next_parked,
            IS_PARKED & _row.task_group.is_(None) & _starts_with_condition(_row.limit_name, prefix),
        )

    def _iter_pages(
        self, read_next: Callable[[Connection, T, Any], list[tuple[str, int, str]]], which: T
    ) -> Iterator[ParkedMessage]:
        chunk: list[tuple[str, int, str]] = []
        while True:
            with self._database.reading() as connection:
                chunk = read_next(connection, which, chunk[-1] if chunk else None)
            if not chunk:
                return
            query = _STORED.add_columns(_row.lapses_at).where(
                _row.who.in_([ticket for _, _, ticket in chunk])
            )
            found = {
                (name, ticket): message
                for name, ticket, message, until in self._fetch_rows(query)
                if until is None
            }
            for name, _, ticket in chunk:
                if (name, ticket) in found:
                    yield ParkedMessage(name, ticket, bytes(found[name, ticket]))

    def _fetch_rows(self, query: Any) -> Sequence[Any]:
        with self._database.reading() as connection:
            return connection.execute(query).all()

    @contextmanager
    def _transaction_locking_limits(
        self, capacities: Mapping[str, int | None], *, is_durable: bool = False
    ) -> Iterator[tuple[Connection, dict[str, _RowLockedLimit]]]:
        """Open a transaction that locks limits. Only one that stores messages needs to survive a power loss."""
        with self._database.writing(survives_power_loss=is_durable) as connection:
            names = sorted(capacities)
            yield (
                connection,
                {name: _RowLockedLimit(self._database, connection, name, capacities[name]) for name in names},
            )


def _raise_if_caller_gave_up(connection: Connection) -> None:
    """Roll back a request that has outlived its sender's deadline, and whose task may already have run."""
    # A sender uses SQLite from its own thread, so it is still waiting.
    if not time_left_s() and connection.dialect.name != "sqlite":
        raise CoordinationUnavailable(
            "COORD-006",
            "the coordination store is unavailable: the request ended after its deadline.",
            fix="check the server, or raise [sending].deadline",
        )


def _split_into_chunks(items: Sequence[T]) -> Iterator[Sequence[T]]:
    return (items[start : start + _CHUNK] for start in range(0, len(items), _CHUNK))


def _first_parked_query(limit: str, count: int) -> Select[Any]:
    return _STORED.where(_row.limit_name == limit, _PARKED).order_by(*_LINE_ORDER, _row.who).limit(count)


def _starts_with_condition(column: ColumnElement[str], prefix: str) -> ColumnElement[bool]:
    # SQLite's LIKE ignores case.
    return func.substr(column, 1, func.length(prefix)) == prefix


def _permit_grace_period_ms(ttl: timedelta) -> int:
    return int(ttl.total_seconds() * 500)


def _parse_parked_messages(rows: Iterable[Any]) -> list[ParkedMessage]:
    return [ParkedMessage(limit, ticket, bytes(message)) for limit, ticket, message in rows]
