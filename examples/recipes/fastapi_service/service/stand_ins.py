"""Stand-ins for the outside services. `http` is an ordinary httpx client, whose requests never leave the process.

Their state is in a SQLite file, which a test and all workers share.
"""

import json
import os
import sqlite3
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from typing import Any, NamedTuple

import httpx
from httpx import Request, Response

SCHEMA = """
CREATE TABLE IF NOT EXISTS settings (name TEXT PRIMARY KEY, value TEXT);
CREATE TABLE IF NOT EXISTS requests (host TEXT, method TEXT, path TEXT, data TEXT, status INTEGER, at REAL);
"""
CONTACTS_PER_PAGE = 2


class Received(NamedTuple):
    """A request that a stand-in has answered. `data` is its JSON body, or else its query."""

    method: str
    path: str
    data: dict[str, Any]
    status: int
    at: float


@contextmanager
def connect() -> Iterator[sqlite3.Connection]:
    path = os.environ.get("STAND_INS", "stand_ins.db")
    with closing(sqlite3.connect(path, timeout=30, isolation_level=None)) as connection:
        connection.execute("PRAGMA synchronous = OFF")
        connection.executescript(SCHEMA)
        yield connection


def put(name: str, value: object) -> None:
    with connect() as connection:
        connection.execute("REPLACE INTO settings VALUES (?, ?)", (name, json.dumps(value)))


def get(name: str, default: Any = None) -> Any:
    with connect() as connection:
        row = connection.execute("SELECT value FROM settings WHERE name = ?", (name,)).fetchone()
    if row is None:
        return default
    return json.loads(row[0])


def fail(host: str, status: int = 503, *, after: int = 0) -> None:
    """Make a host respond with an error, once it has accepted `after` requests in all."""
    put(f"outage of {host}", {"status": status, "after": after})


def restore(host: str) -> None:
    put(f"outage of {host}", None)


def received(host: str, status: int = 200) -> list[Received]:
    """Return the requests that a host has answered with a status, oldest first."""
    query = "SELECT method, path, data, status, at FROM requests WHERE host = ? AND status = ? ORDER BY rowid"
    with connect() as connection:
        rows = connection.execute(query, (host, status)).fetchall()
    return [Received(method, path, json.loads(data), status, at) for method, path, data, status, at in rows]


def webhook_endpoint(request: Request, data: dict[str, Any]) -> Response:
    return Response(200)


def geocoder(request: Request, data: dict[str, Any]) -> Response:
    """Find any address that starts with a house number."""
    if not data["address"][:1].isdigit():
        return Response(200, json={"position": None})
    return Response(200, json={"position": [52.5, 13.4]})


def model(request: Request, data: dict[str, Any]) -> Response:
    tokens = len(data["prompt"]) // 4 + data["max_tokens"] // 2
    return Response(200, json={"text": f"About {data['prompt'][:20]}", "tokens": tokens})


def crm(request: Request, data: dict[str, Any]) -> Response:
    """List the contacts after a cursor. The setting "contacts of TOKEN" is their number, or None if it is revoked."""
    token = request.headers["Authorization"].removeprefix("Bearer ")
    count = get(f"contacts of {token}")
    if count is None:
        return Response(401)
    cursor = int(data["cursor"])
    ids = range(cursor + 1, count + 1)[:CONTACTS_PER_PAGE]
    contacts = [{"id": number, "email": f"{number}@example.org"} for number in ids]
    return Response(200, json={"contacts": contacts, "cursor": cursor + len(ids)})


def shop(request: Request, data: dict[str, Any]) -> Response:
    return Response(200, json=[{"cents": 1200}, {"cents": 800}])


def accounting(request: Request, data: dict[str, Any]) -> Response:
    return Response(200)


def drive(request: Request, data: dict[str, Any]) -> Response:
    """List a folder, which is empty unless the setting "folder PATH" exists."""
    return Response(200, json=get(f"folder {data['path']}", {"folders": [], "files": []}))


def transcoder(request: Request, data: dict[str, Any]) -> Response:
    """Keep a job running until the setting "state of VIDEO" changes."""
    job = request.url.path.removeprefix("/jobs/")
    if request.method == "PUT":
        put(f"video of {job}", data["video"])
        return Response(200)
    video = get(f"video of {job}")
    if video is None:
        return Response(404)
    if request.method == "DELETE":
        put(f"video of {job}", None)
        return Response(200)
    return Response(200, json={"state": get(f"state of {video}", "running"), "output": f"{video}.webm"})


SERVICES = {
    "accounting.test": accounting,
    "crm.test": crm,
    "drive.test": drive,
    "geocoder.test": geocoder,
    "model.test": model,
    "shop.test": shop,
    "transcoder.test": transcoder,
}


def respond(request: Request) -> Response:
    host = request.url.host
    data = dict(request.url.params)
    if request.content:
        data = json.loads(request.content)
    outage = get(f"outage of {host}")
    if outage and len(received(host)) >= outage["after"]:
        response = Response(outage["status"], headers={"Retry-After": "10"})
    else:
        response = SERVICES.get(host, webhook_endpoint)(request, data)
    row = (host, request.method, request.url.path, json.dumps(data), response.status_code, time.time())
    with connect() as connection:
        connection.execute("INSERT INTO requests VALUES (?, ?, ?, ?, ?, ?)", row)
    return response


http = httpx.Client(transport=httpx.MockTransport(respond), timeout=10)
