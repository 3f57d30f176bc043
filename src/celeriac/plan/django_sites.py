"""The projects that this process has found to be Django sites, whose default database may have the outbox table."""

from pathlib import Path
from typing import NamedTuple

from celeriac.plan.postgres import parse_url

SITE_OUTBOX_URL = "django://default"
_THIS_HOST = ("", "localhost", "127.0.0.1", "::1")


class SiteDatabase(NamedTuple):
    """The `HOST` and the `NAME` of a site's default database."""

    host: str
    name: str

    def has_broker(self, url: str) -> bool:
        """Return whether a PostgreSQL broker is in this database, or in another one that Django manages."""
        broker = parse_url(url)
        if broker.django_alias is not None:
            return True
        host = broker.options.get("host", "")
        is_same_host = host == self.host or (host in _THIS_HOST and self.host in _THIS_HOST)
        return is_same_host and broker.options.get("dbname") == self.name


_databases: dict[tuple[Path, str], SiteDatabase] = {}


def register_django_site(folder: Path, plan_name: str, database: SiteDatabase) -> None:
    """Give a plan the site's outbox. Another plan must not share it, because each relay publishes every row."""
    _databases[folder.resolve(), plan_name] = database


def find_site_database(folder: Path, plan_name: str) -> SiteDatabase | None:
    """Return the database of the Django site that has this plan."""
    if not _databases:
        return None
    return _databases.get((folder, plan_name)) or _databases.get((folder.resolve(), plan_name))
