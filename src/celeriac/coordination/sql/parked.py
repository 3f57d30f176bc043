"""Counts and pages of the parked tasks in SQL, at a cost that does not depend on their number."""

from collections import Counter
from collections.abc import Sequence
from itertools import batched
from typing import Any

from sqlalchemy import ColumnElement, Connection, Select, func, select, tuple_

from celeriac.connections.sampling import estimate_counts
from celeriac.coordination.sql.permit_rows import CHUNK
from celeriac.coordination.sql.tables import IS_PARKED, limits, permits

#: The tasks of a group are counted up to this number, and estimated beyond it.
COUNTED_MAX = 10_000
#: When many limits share that number, the tasks of each are still counted up to this one.
_COUNTED_MIN = 50
_PAGE_ROWS, _PAGE_BYTES = 500, 2**20
_row = permits.c


def summarize_groups(connection: Connection, place: int) -> list[tuple[Any, ...]]:
    """Return each group, its size, its first place, its tasks up to `place`, and whether the size is an estimate.

    Tasks that an earlier release has parked are in the group None, of which only the existence is reported.
    """
    ungrouped = connection.execute(select(_row.place).where(IS_PARKED, _row.task_group.is_(None)).limit(1))
    summaries: list[tuple[Any, ...]] = [(None, 0, 0, 0, False) for _ in ungrouped]
    estimates: Counter[str] | None = None
    remaining = _row.task_group.is_not(None)
    while True:
        rows = connection.execute(_summarize_page(remaining, place)).all()
        if sum(row[1] for row in rows) <= COUNTED_MAX:
            return summaries + [(*row, False) for row in rows]
        *complete, (group, counted, first_place, reached) = rows
        if complete:
            summaries += [(*row, False) for row in complete]
            remaining = _row.task_group >= group
        else:
            estimates = _estimate_sizes(connection, "task_group") if estimates is None else estimates
            size = max(counted, estimates[group])
            summaries.append((group, size, first_place, reached, True))
            remaining = _row.task_group > group


def _summarize_page(remaining: ColumnElement[bool], place: int) -> Select[Any, int, Any, int]:
    key = _row.task_group, _row.place
    page = select(*key).where(IS_PARKED, remaining).order_by(*key).limit(COUNTED_MAX + 1).subquery().c
    totals = select(
        page.task_group, func.count(), func.min(page.place), func.count().filter(page.place <= place)
    )
    return totals.group_by(page.task_group).order_by(page.task_group)


def count_parked_by_limit(connection: Connection, names: Sequence[str]) -> dict[str, tuple[int, bool]]:
    """Return the number of parked tasks of each limit in use, and whether it is an estimate."""
    any_parked = (
        select(_row.place).where(IS_PARKED).order_by(_row.task_group, _row.place).limit(COUNTED_MAX + 1)
    )
    total = connection.execute(select(func.count()).select_from(any_parked.subquery())).scalar_one()
    at_most = COUNTED_MAX if total <= COUNTED_MAX else max(COUNTED_MAX // len(names), _COUNTED_MIN)
    counts = _count_lines(connection, names, at_most)
    long_lines = [name for name, count in counts.items() if count > at_most]
    # A few long lines among many short ones are counted further.
    if long_lines and COUNTED_MAX // len(long_lines) > at_most:
        at_most = COUNTED_MAX // len(long_lines)
        counts.update(_count_lines(connection, long_lines, at_most))
    is_cut = any(count > at_most for count in counts.values())
    estimates = _estimate_sizes(connection, "limit_name") if is_cut else Counter()
    return {
        name: (max(count, estimates[name]), True) if count > at_most else (count, False)
        for name, count in counts.items()
    }


def _count_lines(connection: Connection, names: Sequence[str], at_most: int) -> dict[str, int]:
    """Count the parked tasks of each limit, but stop after one more than `at_most`."""
    line = (
        select(_row.place)
        .where(_row.limit_name == limits.c.name, _row.is_running.is_(False), IS_PARKED)
        .order_by(_row.is_running, _row.lapses_at, _row.place)
        .limit(at_most + 1)
        .correlate(limits)
    )
    query = select(limits.c.name, select(func.count()).select_from(line.subquery()).scalar_subquery())
    return {
        name: count
        for chunk in batched(names, CHUNK)
        for name, count in connection.execute(query.where(limits.c.name.in_(chunk)))
    }


def _estimate_sizes(connection: Connection, column: str) -> Counter[str]:
    return estimate_counts(connection, permits.name, f"CASE WHEN lapses_at IS NULL THEN {column} END")


def read_next_parked(
    connection: Connection, condition: ColumnElement[bool], after: tuple[str, int, str] | None
) -> list[tuple[str, int, str]]:
    """Return the limit, the place and the ticket of the next matching tasks whose messages fit into one page."""
    query = select(_row.limit_name, _row.place, _row.who, func.length(_row.message))
    # The constant columns make this the order of an index.
    query = query.order_by(_row.limit_name, _row.is_running, _row.lapses_at, _row.place, _row.who)
    query = query.where(condition).limit(_PAGE_ROWS)
    is_parked = IS_PARKED & _row.is_running.is_(False)
    rows: Sequence[Any] = ()
    if after is not None:
        limit, place, _ = after
        is_later = (_row.place >= place) & (tuple_(_row.place, _row.who) > after[1:])
        rows = connection.execute(query.where(_row.limit_name == limit, is_parked, is_later)).all()
        query = query.where(_row.limit_name > limit)
    # If SQLite saw that those columns are constant, it would drop them from the order, and sort each limit's tasks.
    query = query.where(func.coalesce(is_parked, False) if connection.dialect.name == "sqlite" else is_parked)
    return _fit_page(rows or connection.execute(query).all())


def read_next_of_group(
    connection: Connection, group: str | None, after: tuple[str, int, str] | None
) -> list[tuple[str, int, str]]:
    """Like `read_next_parked`, but read only the index entries of one group."""
    query = select(_row.limit_name, _row.place, _row.who, func.length(_row.message))
    query = query.where(IS_PARKED, _row.task_group == group).order_by(_row.place, _row.who)
    if after is not None:
        query = query.where(_row.place >= after[1], tuple_(_row.place, _row.who) > after[1:])
    return _fit_page(connection.execute(query.limit(_PAGE_ROWS)).all())


def _fit_page(rows: Sequence[Any]) -> list[tuple[str, int, str]]:
    page, size_bytes = [], 0
    for limit, place, ticket, size in rows:
        if size_bytes >= _PAGE_BYTES:
            break
        page.append((limit, place, ticket))
        size_bytes += size or 0
    return page
