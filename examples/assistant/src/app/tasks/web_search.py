"""Queries the search service."""

from typing import TypedDict

import celeriac
from app.core.http import http
from app.core.settings import settings


class Hit(TypedDict):
    """A search result. A higher score is a better match."""

    title: str
    url: str
    snippet: str
    score: float


@celeriac.task
def search(query: str, limit: int = 3) -> list[Hit]:
    """Return the pages that match `query`, best match first."""
    reply = http.get(f"{settings().search_url}/search", params={"q": query, "limit": limit})
    reply.raise_for_status()
    hits: list[Hit] = reply.json()["hits"]
    return hits
