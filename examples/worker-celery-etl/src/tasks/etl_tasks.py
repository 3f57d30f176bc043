"""ETL tasks and tasks for parallel processing. Each one is safe to run twice."""

import asyncio
import hashlib
import ssl
from functools import lru_cache
from pathlib import Path
from typing import Any
from uuid import uuid4

import celeriac
import httpx
import pandas as pd

from src import warehouse
from src.celery_app import app
from src.config import load_config
from src.progress import report
from src.tables import Decimal, Row, UnreadableTable, read_table
from src.utils.logger import get_logger

logger = get_logger(__name__)

#: The required columns. Any other columns are kept as text.
COLUMNS = ("category", "value", "count")
#: How many rows a load writes in one transaction.
CHUNK_ROWS = 1000


class UnknownUser(LookupError):
    """The API has no such user. Retrying does not help."""


@celeriac.task(app=app, bind=True)
def extract_data(
    self: Any, source_url: str, encoding: str | None = None, decimal: Decimal | None = None
) -> list[Row]:
    """Read a CSV file from a path or URL, and report the bytes and rows read as progress.

    Args:
        encoding: The file's encoding. An error asks for it if it cannot be detected.
        decimal: The decimal separator. An error asks for it if it is ambiguous.

    Raises:
        UnreadableTable: If the file is malformed. This is not retried: fix the file, then replay the dead letter.
    """
    content = _content(source_url)
    report(self, bytes=len(content))
    try:
        rows = read_table(content, COLUMNS, numbers=("value", "count"), encoding=encoding, decimal=decimal)
    except UnreadableTable as error:
        raise UnreadableTable(f"{source_url}: {error}") from error
    report(self, rows=len(rows))
    logger.info("extracted %d rows from %s", len(rows), source_url)
    return rows


@celeriac.task(app=app)
def transform_data(rows: list[Row]) -> list[Row]:
    """Drop incomplete rows, log their number, and sum the rest by category. Categories must match exactly."""
    frame = pd.DataFrame(rows, columns=list(COLUMNS)).dropna()
    if dropped := len(rows) - len(frame):
        logger.warning("dropped %d of %d rows, because they have an empty cell", dropped, len(rows))
    summed = frame.infer_objects().groupby("category").sum().reset_index()
    return [{str(name): value for name, value in row.items()} for row in summed.to_dict("records")]


@celeriac.task(app=app, bind=True)
def load_data(self: Any, rows: list[Row], destination: str, batch: str | None = None) -> dict[str, int]:
    """Load the rows into a warehouse table.

    The rows are staged in chunks, and then published together. After a deploy, a crash or a retry, the task continues
    with the next chunk.

    Args:
        batch: The key that prevents the rows from being loaded twice. Defaults to the workflow's ID, which stays
            the same across retries, redeliveries and replays.
    """
    batch = batch or self.request.root_id or hashlib.sha256(repr(rows).encode()).hexdigest()
    load_id = celeriac.step("start", lambda: uuid4().hex)

    def stage(first: int) -> None:
        warehouse.stage(destination, load_id, first, rows[first : first + CHUNK_ROWS])

    celeriac.for_each("stage", range(0, len(rows), CHUNK_ROWS), stage)
    celeriac.step("publish", warehouse.publish, destination, load_id, batch, len(rows))
    warehouse.unstage(destination, load_id)
    return {"rows_loaded": len(rows)}


@celeriac.task(app=app)
def process_chunk(chunk_id: int, rows: list[Row]) -> dict[str, Any]:
    """Clean and sum one chunk of a larger data set."""
    summed = transform_data(rows)
    return {"chunk_id": chunk_id, "processed": len(rows), "value": sum(row["value"] for row in summed)}


@celeriac.task(app=app)
async def fetch_user_data(user_id: int) -> dict[str, Any]:
    """Fetch a user and their orders from the API concurrently.

    A worker in the `api` pool runs 100 of these tasks concurrently in one process.

    Raises:
        UnknownUser: If the API has no such user.
        httpx.HTTPError: If the request fails. This counts as a failure for the circuit breaker.
    """
    config = load_config()
    async with httpx.AsyncClient(
        base_url=config.users_api_url, timeout=config.request_timeout_s, verify=_tls()
    ) as api:
        user, orders = await asyncio.gather(
            _get(api, f"/users/{user_id}"), _get(api, f"/users/{user_id}/orders")
        )
    spent = sum(order["amount"] for order in orders)
    return {"user_id": user_id, "name": user["name"], "orders": len(orders), "spent": round(spent, 2)}


@celeriac.task(app=app)
def aggregate_results(results: list[dict[str, Any]]) -> dict[str, Any]:
    """Total the orders and spending of all users, and find the top spender."""
    best = max(results, key=lambda user: user["spent"], default=None)
    return {
        "total_users": len(results),
        "summary": {
            "orders": sum(user["orders"] for user in results),
            "spent": round(sum(user["spent"] for user in results), 2),
            "best": best and best["name"],
        },
    }


@lru_cache(maxsize=1)
def _tls() -> ssl.SSLContext:
    # Loading the certificates takes longer than a request, so do it once per process.
    return httpx.create_ssl_context()


async def _get(api: httpx.AsyncClient, path: str) -> Any:
    answer = await api.get(path)
    if answer.status_code == httpx.codes.NOT_FOUND:
        raise UnknownUser(path)
    return answer.raise_for_status().json()


def _content(source_url: str) -> bytes:
    if not source_url.startswith(("http://", "https://")):
        return Path(source_url).read_bytes()
    answer = httpx.get(source_url, timeout=load_config().request_timeout_s, follow_redirects=True)
    return answer.raise_for_status().content


def rows_of(source: Path) -> list[Row]:
    """Read a CSV file in the current process, without a worker."""
    return extract_data(str(source))
