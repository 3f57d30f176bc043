"""The list of a plan's stores. Validation, `doctor`, `status`, `render`, `move` and the reference iterate over it.

To add a store, add it to `STORES`, and give it a probe in `celeriac.control.storage.probing`.
"""

from pathlib import Path
from typing import Any, Literal, NamedTuple
from urllib.parse import unquote

from celeriac.plan.brokers import is_host_local_store
from celeriac.system.patterns import LazyPattern
lazy from celeriac.plan.model import Plan

StoreName = Literal["broker", "results", "state", "coordination", "outbox", "spool", "payloads"]
#: "server": all hosts share it, which a file cannot provide. "volume": all hosts share it, as a server or as a mounted
#: directory. "host": each host may have its own, on a disk that outlives its processes.
Scope = Literal["server", "volume", "host"]

#: The URL of an SQLite file or of a directory. Only SQLite puts a slash before a relative path.
_FILE_URL = LazyPattern(r"(?:[\w+-]*sqlite[\w+]*:///|file://(?:localhost)?)(?P<path>[^?]+)")


class Store(NamedTuple):
    """A place where a plan keeps data.

    Attributes:
        path: The plan key that gives its location.
        example: A location that works with several hosts.
        variable: The environment variable that overrides the key. Only the keys of `[celeriac]` have one.
        is_moved: Whether `celeriac move` transfers its tasks if its location changes with the broker.
        url: Its URL or path in a plan. It is empty in `STORES`.
    """

    name: StoreName
    path: tuple[str, ...]
    title: str
    content: str
    example: str
    scope: Scope = "server"
    variable: str = ""
    is_moved: bool = False
    url: str = ""

    @property
    def table(self) -> str:
        """The table of its key, such as "[sending.spool]"."""
        return f"[{'.'.join(self.path[:-1]) or 'celeriac'}]"

    @property
    def key(self) -> str:
        """Its key, such as "[sending.spool].path"."""
        return f"{self.table}.{self.path[-1]}"

    @property
    def file(self) -> str | None:
        """Its file or directory, which may be relative to the plan's folder, or None if it has none."""
        if found := _FILE_URL.match(self.url):
            return unquote(found["path"]) if self.scope == "volume" else found["path"]
        return None if self.scope == "server" or "://" in self.url else self.url

    @property
    def folder(self) -> Path | None:
        """The directory in which it creates files, which may be relative to the plan's folder."""
        if self.file is None:
            return None
        return (
            Path(self.file)
            if self.scope == "volume" or self.url.startswith("file:")
            else Path(self.file).parent
        )

    @property
    def is_local(self) -> bool:
        """Whether other hosts cannot reach it over the network."""
        # Celery's database backend puts "db+" before an SQLAlchemy URL.
        return self.file is not None or is_host_local_store(self.url.removeprefix("db+"))


STORES = (
    Store(
        "broker",
        ("broker",),
        "broker",
        "messages",
        "redis://… or amqp://… or postgresql://…",
        variable="CELERY_BROKER_URL",
        is_moved=True,
    ),
    Store(
        "results", ("results",), "result backend", "results", "redis://…", variable="CELERY_RESULT_BACKEND"
    ),
    Store(
        "state",
        ("state",),
        "records database",
        "records of dead letters and tasks",
        "postgresql://…",
        variable="CELERIAC_STATE",
    ),
    Store(
        "coordination",
        ("coordination",),
        "coordination store",
        "locks and limits",
        "redis://…",
        variable="CELERIAC_COORDINATION",
        is_moved=True,
    ),
    Store("outbox", ("sending", "outbox", "database"), "outbox", "staged tasks", "postgresql://…"),
    Store("spool", ("sending", "spool", "path"), "spool", "unsent tasks", "spool/spool.db", "host"),
    Store("payloads", ("payloads", "store"), "payload store", "large values", "payloads", "volume"),
)


def stores_of(plan: Plan) -> list[Store]:
    """Return the stores that a plan configures, with their locations. Each fallback broker has its own entry."""
    stores = []
    for store in STORES:
        value: Any = plan
        for key in store.path:
            value = value and getattr(value, key)
        urls = plan.broker_urls if store.name == "broker" else () if value is None else (value,)
        stores += [store._replace(url=url) for url in urls]
    return stores


def main_stores_of(plan: Plan) -> list[Store]:
    """Return the stores that every plan has, whose URLs are in `[celeriac]`."""
    return [store for store in stores_of(plan) if store.variable]
