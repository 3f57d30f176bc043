"""Access to the notes that a deployment keeps in its broker."""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress

from celery.exceptions import SoftTimeLimitExceeded

from celeriac.app.deployment.unanswered import note_unanswered
from celeriac.events import emit
from celeriac.flow.identity import short_sha256_digest
from celeriac.plan import Plan
from celeriac.plan.brokers import capabilities_of
from celeriac.system.deadlines import call_with_timeout
from celeriac.transports.driver import NoteStore
from celeriac.transports.registry import driver_of
from celeriac.transports.settings import BrokerSettings

#: How long a process that is not sending a task waits for the broker, and for each store.
TIMEOUT_S = 3.0


def note_name(plan: Plan, subject: str) -> str:
    """Return the name of a note that belongs to one plan."""
    return f"{short_sha256_digest(plan.name)[:12]}.{subject}"


class BrokerNotes:
    """The notes in a plan's broker. Each call has its own connection."""

    def __init__(self, plan: Plan, timeout_s: float = TIMEOUT_S) -> None:
        self._plan = plan
        self._timeout_s = timeout_s

    def read(self, names: Sequence[str]) -> dict[str, str] | None:
        """Return those of the notes that exist, or None if the broker is unavailable."""

        def read() -> dict[str, str]:
            with self.open(settings) as notes:
                return notes.read(names)

        try:
            settings = BrokerSettings.from_plan(self._plan)
            if not settings.capabilities.has_server:
                return read()
            # A client's own timeouts do not cover a DNS lookup, or the sum of several addresses.
            return call_with_timeout(read, self._timeout_s)
        except SoftTimeLimitExceeded:
            raise
        except Exception:
            # Each client library has its own errors. Whatever uses the broker next reports them.
            if capabilities_of(self._plan.broker).has_server:
                note_unanswered("broker")
            return None

    def write(self, values: Mapping[str, str]) -> None:
        """Create or replace notes. A failure is logged."""
        if not values:
            return
        try:
            with self.open() as notes:
                for name, value in values.items():
                    notes.write(name, value)
        except Exception as error:  # Each client library has its own errors.
            emit("app", "app.stores_unrecorded", error=error)

    def restore(self, values: Mapping[str, str]) -> None:
        """Write those of the notes that do not exist. This raises the broker's errors."""
        with self.open() as notes:
            for name in notes.find_missing(list(values)):
                notes.write(name, values[name])

    @contextmanager
    def open(self, settings: BrokerSettings | None = None) -> Iterator[NoteStore]:
        """Connect for the duration of the block. This raises the broker's errors."""
        connection = (settings or BrokerSettings.from_plan(self._plan)).create_connection(self._timeout_s)
        try:
            connection.ensure_connection(max_retries=0)
            yield driver_of(connection).note_store(connection, self._plan.letters.queue)
        except BaseException:
            # The closing handshake would wait for the request that has failed.
            with suppress(Exception):
                connection.collect(socket_timeout=0.1)
            raise
        connection.release()
