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


class PlanIdentity(NamedTuple):
    """What tells the plans of one process apart."""

    folder: Path
    file_name: str | None
    name: str

    def resolve(self) -> PlanIdentity:
        """Return the identity without symbolic links in its folder."""
        return self._replace(folder=self.folder.resolve())


_databases: dict[PlanIdentity, SiteDatabase] = {}


def register_django_site(plan: PlanIdentity, database: SiteDatabase) -> None:
    """Give a plan the site's outbox. Another plan must not share it, because each relay publishes every row."""
    # A deploy may point a link at another folder while this process is running.
    _databases[plan] = database
    _databases[plan.resolve()] = database


def find_site_database(plan: PlanIdentity) -> SiteDatabase | None:
    """Return the database of the Django site that has this plan."""
    if not _databases:
        return None
    return _databases.get(plan) or _databases.get(plan.resolve())
