"""Opening connections without stalling the worker's event loop."""

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any

lazy from kombu.connection import Connection

from celeriac.system.backoff import Backoff
from celeriac.system.forks import delay_forks

_FIRST_DELAY_S, _LONGEST_DELAY_S = 0.1, 2.0
_REQUEST_TIMEOUT_S = 10.0


def connection_with_timeouts(connect: Callable[..., Any]) -> Connection:
    """Return a new kombu connection on which a request to a frozen server or a lost node times out."""
    timeouts = {"read_timeout": _REQUEST_TIMEOUT_S, "write_timeout": _REQUEST_TIMEOUT_S}
    return connect(transport_options=timeouts | connect().transport_options)


@contextmanager
def temporary_connection(connection: Connection, *, retries: int = 1) -> Iterator[Connection]:
    """Open a new kombu connection for a block, and close it afterwards."""
    try:
        connection.ensure_connection(max_retries=retries, interval_start=0)
        yield connection
    except BaseException:
        # The closing handshake would wait for the request that has timed out.
        connection.collect()
        raise
    connection.release()


class Reconnector:
    """Tries each of the broker's addresses in a thread, until one connects or `stop` is called.

    Args:
        client: The kombu connection, which is cloned.
        on_connected: Called in the thread once `connection` is set.
        delay_s: The delay before the first attempt.
    """

    def __init__(self, client: Any, on_connected: Callable[[], None], delay_s: float = 0.0) -> None:
        self.connection: Any = None
        self._client = client.clone()
        self._on_connected = on_connected
        self._stopped = threading.Event()
        threading.Thread(
            target=self._retry_until_connected, args=(delay_s,), name="celeriac-rabbitmq", daemon=True
        ).start()

    def stop(self) -> None:
        """Stop trying, and discard the connection if there is one."""
        self._stopped.set()
        self._discard_connection()

    def _retry_until_connected(self, delay_s: float) -> None:
        backoff = Backoff(max(delay_s * 2, _FIRST_DELAY_S), _LONGEST_DELAY_S)
        while not self._stopped.wait(delay_s):
            try:
                with delay_forks():
                    self.connection = self._client.connect()
            except Exception:  # If this thread ended, the worker would stay disconnected forever.
                delay_s = backoff.next_delay_s()
                with suppress(Exception):
                    self._client.maybe_switch_next()
                continue
            if self._stopped.is_set():
                self._discard_connection()
            self._on_connected()
            return

    def _discard_connection(self) -> None:
        connection, self.connection = self.connection, None
        if connection is not None:
            with suppress(Exception):
                connection.collect()
