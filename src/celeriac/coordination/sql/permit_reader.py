"""The operations of the SQL permit store that only read, and lock nothing."""

import math
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import batched
from typing import Any

from sqlalchemy import ColumnElement, Connection, Executable, Select, bindparam, exists, func, or_, select

from celeriac.coordination.permits import (
    ALIAS_SEPARATOR,
    INTERRUPTED,
    PROVISIONAL,
    Classify,
    LimitDueForSweep,
    LimitUsage,
    ParkedGroupSummary,
    ParkedMessage,
    PermitHolder,
    summarize_parked_positions,
    task_id_of_ticket,
)
from celeriac.coordination.sql.access import DatabaseAccessors
from celeriac.coordination.sql.parked import (
    count_parked_by_limit,
    read_next_of_group,
    read_next_parked,
    summarize_groups,
)
from celeriac.coordination.sql.permit_rows import (
    ACTIVE_COLUMNS,
    CHUNK,
    FIRST_PARKED,
    LINE_ORDER,
    PARKED,
    RESERVED,
    RUNNING,
    STORED,
    ActiveRow,
    parse_parked_messages,
)
from celeriac.coordination.sql.tables import IS_HANDOFF, IS_PARKED, limits, permits
from celeriac.coordination.sql.turns import oldest_place, place_of_row

#: Messages can be large.
_MESSAGES_PER_READ = 100
_row = permits.c


class SqlPermitReader:
    """The read-only part of the `PermitStore` protocol on SQLite and PostgreSQL."""

    def __init__(self, database: DatabaseAccessors) -> None:
        self._database = database

    def limits_due_for_sweep(self, prefixes: Sequence[str], count: int) -> list[LimitDueForSweep]:
        first = (
            select(_row.place).where(_row.limit_name == limits.c.name, PARKED).order_by(*LINE_ORDER).limit(1)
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
                    first.with_only_columns(_row.run).scalar_subquery(),
                )
                .where(
                    # Without statistics, PostgreSQL uses the index only if the range has both ends.
                    limits.c.look_at.between(0, now),
                    or_(*(_starts_with_condition(limits.c.name, prefix) for prefix in prefixes)),
                )
                .order_by(limits.c.look_at)
                .limit(count)
            ).all()
            active: dict[str, list[tuple[ActiveRow, bool]]] = defaultdict(list)
            for names in batched([row[0] for row in found], CHUNK):
                for state in (RUNNING, RESERVED):
                    rows = select(_row.limit_name, is_parked_elsewhere, *ACTIVE_COLUMNS)
                    holders: Iterable[Any] = connection.execute(rows.where(_row.limit_name.in_(names), state))
                    for name, is_parked, *row in holders:
                        active[name].append((ActiveRow(*row), is_parked))
        due = []
        for name, capacity, group, position, origin in found:
            first_place = None if position is None else place_of_row(position, origin)
            expired = [(row, is_parked) for row, is_parked in active[name] if row.expires_at <= now]
            has_work = (first_place is not None and capacity > len(active[name])) or any(
                row.is_running or row.has_message or row.run == PROVISIONAL for row, _ in expired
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

    def read_limit_usage(self, names: Sequence[str]) -> list[LimitUsage]:
        counts = [func.count(_row.who).filter(state) for state in (RUNNING, RESERVED, PARKED)]
        query = (
            select(limits.c.name, limits.c.most, *counts)
            .outerjoin(permits, _row.limit_name == limits.c.name)
            .group_by(limits.c.name, limits.c.most)
        )
        with self._database.reading() as connection:
            rows = [
                row
                for item in batched(names, CHUNK)
                for row in connection.execute(query.where(limits.c.name.in_(item)))
            ]
        found = {row[0]: LimitUsage(*row) for row in rows}
        return [found.get(name, LimitUsage(name, 0, 0, 0, 0)) for name in names]

    def estimate_limit_usage(self, names: Sequence[str]) -> dict[LimitUsage, bool]:
        if not names:
            return {}
        holders = (
            select(func.count()).where(_row.limit_name == limits.c.name, state).scalar_subquery()
            for state in (RUNNING, RESERVED)
        )
        query = select(limits.c.name, limits.c.most, *holders)
        found = {}
        with self._database.reading() as connection:
            sizes = count_parked_by_limit(connection, names)
            for chunk in batched(names, CHUNK):
                for name, capacity, running, reserved in connection.execute(
                    query.where(limits.c.name.in_(chunk))
                ):
                    parked, is_estimated = sizes.get(name, (0, False))
                    found[LimitUsage(name, capacity, running, reserved, parked)] = is_estimated
        return found

    def running_and_reserved_tickets(self, limit: str) -> list[str]:
        return [holder.ticket for holder in self.read_holders([limit])[limit]]

    def read_holders(self, names: Sequence[str]) -> dict[str, list[PermitHolder]]:
        holders: dict[str, list[PermitHolder]] = {name: [] for name in names}
        for chunk in batched(list(holders), CHUNK):
            query = select(_row.limit_name, self._database.clock(), *ACTIVE_COLUMNS)
            query = query.where(_row.limit_name.in_(chunk))
            rows = self._fetch_rows(query.where(RUNNING).union_all(query.where(RESERVED)))
            for name, now, *row in sorted(rows, key=lambda row: (not row.is_running, row.lapses_at)):
                holders[name].append(_to_holder(ActiveRow(*row), float(now)))
        return holders

    def active_limit_names(self, prefix: str, count: int) -> list[str]:
        query = select(limits.c.name).where(_starts_with_condition(limits.c.name, prefix))
        return [name for (name,) in self._fetch_rows(query.order_by(limits.c.name).limit(count))]

    def count_active_limits(self) -> int:
        return int(self._fetch_rows(select(func.count()).select_from(limits))[0][0])

    def find_parked_task(self, task_id: str) -> tuple[ParkedMessage, int] | None:
        is_alias = _may_be_alias(task_id) & _starts_with_condition(_row.who, task_id + ALIAS_SEPARATOR)
        query = STORED.add_columns(_row.place).where(IS_PARKED)
        with self._database.reading() as connection:
            found = (
                connection.execute(query.where(_row.who == task_id)).first()
                or connection.execute(query.where(is_alias)).first()
            )
            if found is None:
                return None
            limit, ticket, message, place = found
            is_ahead = (_row.place < place) | ((_row.place == place) & (_row.who < ticket))
            ahead = select(func.count()).where(_row.limit_name == limit, PARKED, is_ahead)
            return ParkedMessage(limit, ticket, bytes(message)), connection.execute(ahead).scalar_one()

    def find_parked_tasks(self, task_ids: Sequence[str]) -> list[ParkedMessage]:
        found: dict[str, ParkedMessage] = {}
        for chunk in batched(task_ids, _MESSAGES_PER_READ):
            for stored in parse_parked_messages(self._fetch_rows(_parked_with_tickets(STORED, chunk))):
                found[stored.ticket] = stored
            if missing := {task_id for task_id in chunk if task_id not in found}:
                aliases = STORED.where(or_(*map(_may_be_alias, missing)), func.coalesce(IS_PARKED, False))
                for stored in parse_parked_messages(self._fetch_rows(aliases)):
                    if (task_id := task_id_of_ticket(stored.ticket)) in missing:
                        found[task_id] = stored
        return [found[task_id] for task_id in task_ids if task_id in found]

    def first_parked_messages(self, limit: str, count: int) -> list[ParkedMessage]:
        return parse_parked_messages(self._fetch_rows(FIRST_PARKED.params(name=limit, count=count)))

    def iter_first_parked_of_each(self, names: Sequence[str]) -> Iterator[ParkedMessage]:
        tickets = self._read_column_of_first_parked(_row.who, names)
        for chunk in batched(list(tickets.values()), _MESSAGES_PER_READ):
            for stored in parse_parked_messages(self._fetch_rows(_parked_with_tickets(STORED, chunk))):
                if tickets.get(stored.limit) == stored.ticket:
                    yield stored

    def read_first_parked_groups(self, names: Sequence[str]) -> dict[str, str]:
        return self._read_column_of_first_parked(_row.task_group, names)

    def select_parked_tickets(self, tickets: Sequence[str]) -> set[str]:
        return {
            ticket
            for chunk in batched(tickets, CHUNK)
            for (ticket,) in self._fetch_rows(_parked_with_tickets(select(_row.who), chunk))
        }

    def _read_column_of_first_parked(
        self, column: ColumnElement[str], names: Sequence[str]
    ) -> dict[str, str]:
        first = select(column).where(_row.limit_name == limits.c.name, PARKED).order_by(*LINE_ORDER).limit(1)
        query = select(limits.c.name, first.scalar_subquery())
        return {
            name: value
            for chunk in batched(names, CHUNK)
            for name, value in self._fetch_rows(query.where(limits.c.name.in_(chunk)))
            if value is not None
        }

    def iter_parked_messages(
        self, prefix: str, groups: Sequence[str] | None = None
    ) -> Iterator[ParkedMessage]:
        if groups is not None:
            # Tasks that were parked before 0.1.0 have no group.
            scans = (self._iter_pages(read_next_of_group, group) for group in (None, *groups))
            return (stored for scan in scans for stored in scan if stored.limit.startswith(prefix))
        # PostgreSQL expects few rows to match the bare comparison, and would then sort the table for each page.
        has_prefix = func.coalesce(_starts_with_condition(_row.limit_name, prefix), False)
        return self._iter_pages(read_next_parked, has_prefix)

    def released_unconfirmed_tasks(self, prefix: str) -> list[ParkedMessage]:
        return parse_parked_messages(
            self._fetch_rows(STORED.where(IS_HANDOFF, _starts_with_condition(_row.limit_name, prefix)))
        )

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
            rows = [
                (group, parked, group and oldest_place(connection, group, first), reached, is_estimated)
                for group, parked, first, reached, is_estimated in summarize_groups(connection, place)
            ]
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

    def _parked_rows_without_group(self, prefix: str) -> Iterator[ParkedMessage]:
        return self._iter_pages(
            read_next_parked,
            IS_PARKED & _row.task_group.is_(None) & _starts_with_condition(_row.limit_name, prefix),
        )

    def _iter_pages[T](
        self,
        read_next: Callable[[Connection, T, tuple[str, int, str] | None], list[tuple[str, int, str]]],
        which: T,
    ) -> Iterator[ParkedMessage]:
        chunk: list[tuple[str, int, str]] = []
        while True:
            with self._database.reading() as connection:
                chunk = read_next(connection, which, chunk[-1] if chunk else None)
            if not chunk:
                return
            query = STORED.add_columns(_row.lapses_at).where(_row.who.in_([ticket for _, _, ticket in chunk]))
            found = {
                (name, ticket): message
                for name, ticket, message, until in self._fetch_rows(query)
                if until is None
            }
            for name, _, ticket in chunk:
                if (name, ticket) in found:
                    yield ParkedMessage(name, ticket, bytes(found[name, ticket]))

    def _fetch_rows(self, query: Executable) -> Sequence[Any]:
        with self._database.reading() as connection:
            return connection.execute(query).all()


def _parked_with_tickets(query: Select[Any], tickets: Sequence[str]) -> Select[Any]:
    # The bare condition would let the database choose an index of all parked tasks.
    return query.where(_row.who.in_(tickets), func.coalesce(IS_PARKED, False))


def _may_be_alias(task_id: str) -> ColumnElement[bool]:
    # An alias has a suffix of hexadecimal digits, so it is in this range under every collation.
    alias = task_id + ALIAS_SEPARATOR
    return _row.who.between(alias, alias + "g")


def _to_holder(row: ActiveRow, now: float) -> PermitHolder:
    holder = PermitHolder(row.ticket, "reserved", "", row.expires_at - now)
    if row.is_running:
        return holder._replace(state="running", run=row.run or "")
    if row.has_message or row.run == PROVISIONAL:
        return holder._replace(state="sending")
    if row.run == INTERRUPTED:
        return holder._replace(state="interrupted")
    return holder


def _starts_with_condition(column: ColumnElement[str], prefix: str) -> ColumnElement[bool]:
    # SQLite's LIKE ignores case.
    return func.substr(column, 1, func.length(prefix)) == prefix
