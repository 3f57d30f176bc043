"""SQL for samples of a fixed size, from which the counts of a large table are estimated."""

from collections import Counter

lazy from sqlalchemy import Connection

from celeriac.lazy_names import loaded_names

__dir__ = loaded_names(globals())

#: The pages of a PostgreSQL table that a sample reads. A table with no more pages is counted exactly.
SAMPLED_PAGES = 200
#: A table can grow from nothing to millions of rows between two runs of ANALYZE, so a bounded read on PostgreSQL must
#: not be planned from statistics. This lasts until the end of the transaction. RDS Proxy would pin the session after
#: `set_config`.
INDEX_SETTINGS = dict.fromkeys(("enable_seqscan", "enable_bitmapscan", "enable_sort", "jit"), "off")
FORCE_INDEXES = "; ".join(f"SET LOCAL {name} = {value}" for name, value in INDEX_SETTINGS.items())
#: The rows of a SQLite table that a sample reads.
_SAMPLED_ROWS = 2000
_GOLDEN_RATIO = 0.6180339887


def spread(first: int, last: int, count: int) -> list[int]:
    """Return one number from each of `count` equal parts of an inclusive range, or the whole range if it is shorter.

    The offsets within the parts vary, so that they cannot follow a pattern in the data. They are not random, so that
    unchanged data gives an unchanged estimate.
    """
    length = last - first + 1
    if length <= count:
        return list(range(first, last + 1))
    return [first + int((part + part * _GOLDEN_RATIO % 1) * length / count) for part in range(count)]


def page_count_sql(table: str) -> str:
    """Return a PostgreSQL query for the number of a table's pages."""
    return f"SELECT pg_relation_size('{table}') / current_setting('block_size')::integer"


def page_sample_sql(table: str, columns: str, pages: int) -> str:
    """Return a PostgreSQL query for `page` and the columns of the rows in `SAMPLED_PAGES` of a table's pages."""
    return (
        f"SELECT page, sampled.* FROM unnest(ARRAY{spread(0, pages - 1, SAMPLED_PAGES)}) AS page, LATERAL ("  # noqa: S608 - constants
        f"SELECT {columns} FROM {table}"
        " WHERE ctid > ('(' || page || ',0)')::tid AND ctid < ('(' || page || ',65535)')::tid OFFSET 0) AS sampled"
    )


def estimate_counts(connection: Connection, table: str, expression: str) -> Counter[str]:
    """Estimate how many rows of a table have each value of a SQL expression."""
    read = connection.exec_driver_sql
    if connection.dialect.name == "sqlite":
        first, last = (read(f"SELECT {end}(rowid) FROM {table}").scalar() or 0 for end in ("min", "max"))  # noqa: S608
        ids = spread(first, last, _SAMPLED_ROWS)
        rows = read(f"SELECT {expression} FROM {table} WHERE rowid IN ({','.join(map(str, ids))})")  # noqa: S608
        scale = (last - first + 1) / len(ids)
    else:
        pages = max(read(page_count_sql(table)).scalar_one(), 1)
        rows = read(page_sample_sql(table, expression, pages))
        scale = max(pages / SAMPLED_PAGES, 1)
    return Counter({value: round(count * scale) for value, count in Counter(row[-1] for row in rows).items()})
