"""The kombu transport of the PostgreSQL broker."""

from collections.abc import Iterable, Sequence
from importlib.metadata import version
from typing import Any, override

lazy from kombu.connection import Connection
lazy from kombu.transport.base import Transport as BaseTransport

from celeriac.plan.brokers import POSTGRES
from celeriac.redaction import redacted_url
from celeriac.transports.postgres.channel import Channel
from celeriac.transports.postgres.database import BrokerDatabase, ConnectionOptions
from celeriac.transports.postgres.errors import parse_broker_url_or_raise
from celeriac.transports.postgres.lease import Lease
from celeriac.transports.postgres.notifier import get_shared_notifier
from celeriac.transports.postgres.sending import MessageWriter
from celeriac.transports.sql import SqlTransport
lazy from celeriac.transports.channel import LeasingChannel


class Transport(SqlTransport):
    """The transport for `postgresql://user:password@host/database?schema=name` and `django://ALIAS`.

    It accepts the options of `LeasingTransport`, and these:

    - `connect_timeout`, `socket_timeout`: The seconds allowed for connecting (5) and for one statement (10).
    - `max_connections`: The number of connections that all threads of a process may use for the broker's statements
      (2). A process that consumes has one more for notifications.
    - `plan_name`: The name of the plan, which consumers record for `celeriac doctor`.
    """

    capabilities = POSTGRES
    Channel = Channel
    default_port = 5432
    driver_type = "postgresql"
    driver_name = "psycopg"

    def __init__(self, client: Connection, **kwargs: Any) -> None:
        super().__init__(client, **kwargs)
        self.database = BrokerDatabase(
            parse_broker_url_or_raise(client.hostname or ""),
            ConnectionOptions.from_transport_options(self._options),
        )
        self.plan_name: str | None = self._options.get("plan_name")
        self.notifier = get_shared_notifier(self.database)
        self.writer = MessageWriter(self)
        self._creates_tables_on_connect = False
        #: The statements that declared each queue and its bindings.
        self.declarations: dict[str, dict[object, tuple[str, Sequence[object]]]] = {}

    @override
    def driver_version(self) -> str:
        return version("psycopg")

    @override
    def as_uri(self, uri: str, include_password: bool = False, mask: str = "**") -> str:
        return uri if include_password else redacted_url(uri)

    @property
    def reaches_server(self) -> bool:
        """Whether the server is reachable. During an outage the transport reconnects without raising errors."""
        return self.lease is None or bool(self.lease.reaches_server)

    def require_usable_broker(self) -> None:
        """Create the tables when connecting. Celery would restart its consumer without a pause if that failed later."""
        self._creates_tables_on_connect = True

    @override
    def establish_connection(self) -> BaseTransport:
        if self._creates_tables_on_connect:
            self.database.has_tables(create=True)
        with self.database.borrow_connection():
            return super().establish_connection()

    def close_connection(self, connection: BaseTransport) -> None:
        try:
            super().close_connection(connection)
        finally:
            self.database.close()

    def notify_queue_consumers(self, queues: Iterable[str]) -> None:
        """Wake the consumers of queues whose messages have been committed."""
        self.notifier.notify(self.database, queues)

    def declare_and_remember(
        self, queue: str, binding: object, statement: str, values: Sequence[object]
    ) -> None:
        """Run the statement that declares a queue or a binding, and remember it so that it can be repeated."""
        self.database.execute_creating_tables(statement, values)
        self.declarations.setdefault(queue, {})[binding] = statement, values

    def redeclare_queues_and_bindings(self, queues: Iterable[str]) -> None:
        """Declare queues and their bindings again."""
        for queue in queues:
            for statement, values in list(self.declarations.get(queue, {}).values()):
                self.database.execute_creating_tables(statement, values)

    def _new_lease(self, channel: LeasingChannel) -> Lease:
        return Lease(self, name=self._options.get("consumer_name"), on_tick=self._run_channel_maintenance)
