"""The driver of the SQLite broker."""

from __future__ import annotations

from typing import Any

from celeriac.transports.admin import BrokerAdmin
from celeriac.transports.driver import PROBE_QUEUE, Driver
from celeriac.transports.settings import BrokerSettings
from celeriac.transports.sqlite.admin import SQLiteAdmin
from celeriac.transports.sqlite.location import parse_url


class SQLiteDriver(Driver):
    """The driver for `sqlite://` URLs."""

    def open_admin(self, settings: BrokerSettings) -> BrokerAdmin:
        return SQLiteAdmin(parse_url(settings.url_with_absolute_path))

    def check_writable(self, channel: Any) -> None:
        channel.queue_declare(PROBE_QUEUE)
        channel.queue_delete(PROBE_QUEUE)
