"""Access to any broker through its registered driver."""

from contextlib import suppress
from functools import cache, partial

from kombu.connection import Connection
from kombu.utils.imports import symbol_by_name

from celeriac.lazy_names import loaded_names
from celeriac.plan import Plan
from celeriac.plan.brokers import (
    BrokerCapabilities,
    capabilities_of,
    connection_capabilities,
    split_failover_urls,
)
from celeriac.system.deadlines import DeadlineExceeded, call_with_timeout
from celeriac.transports.admin import BrokerAdmin
from celeriac.transports.driver import PROBE_QUEUE, DatabaseDriver, Driver
from celeriac.transports.host_clock import ClockOffset, clock_offset
from celeriac.transports.settings import BrokerSettings
lazy from celeriac.transports.generic import summarize_error

__dir__ = loaded_names(globals())

PROBE_TIMEOUT_S = 2.0


@cache
def load_driver(broker: BrokerCapabilities) -> Driver:
    """Import the driver of a broker."""
    driver: Driver = symbol_by_name(broker.driver)()
    return driver


def load_database_driver(url: str) -> DatabaseDriver:
    """Import the driver of a broker that has the capability `shares_database`."""
    driver = load_driver(capabilities_of(url))
    assert isinstance(driver, DatabaseDriver)
    return driver


def read_server[T](plan: Plan, reading: str, default: T) -> T:
    """Take one of `Driver.readings`, or return `default` if the plan's broker has none of that name."""
    function = load_driver(capabilities_of(plan.broker)).readings.get(reading)
    return symbol_by_name(function)(plan) if function else default


def open_admin(settings: BrokerSettings) -> BrokerAdmin:
    """Return the admin of a broker. It connects on first use, and the caller must close it.

    Raises:
        BrokerError: If the broker's client library is not installed.
    """
    return load_driver(settings.capabilities).open_admin(settings)


def driver_of(connection: Connection) -> Driver:
    """Return the driver of a kombu connection's broker, without connecting."""
    return load_driver(connection_capabilities(connection))


def measure_clock_offset(connection: Connection, queue: str) -> ClockOffset | None:
    """Return this host's offset from the clock of a kombu connection's broker, or None if it is unknown."""
    driver = driver_of(connection)
    if not driver.host_timed_headers:
        return None
    return clock_offset(connection, partial(driver.read_server_time, connection, queue))


def check_writable(connection: Connection) -> None:
    """Raise the error that publishing on a kombu connection would currently raise."""
    _connect_with_one_retry(connection)
    driver_of(connection).check_writable(connection.default_channel)


def probe_broker(settings: BrokerSettings, timeout_s: float = PROBE_TIMEOUT_S) -> str | None:
    """Connect to a broker, allowing `timeout_s` for each of its addresses.

    Returns:
        The reason for the failure, or None if the broker responds.
    """
    try:
        connection = settings.create_connection(timeout_s)
        # Import the client library before the timeout starts. That takes seconds on a busy machine.
        connection.get_transport_cls()
    except Exception as error:
        return summarize_error(error)
    # Client timeouts do not cover DNS lookups or every handshake, so wait for a thread instead.
    total_s = timeout_s * len(split_failover_urls(settings.url))
    try:
        return call_with_timeout(lambda: _connect_and_describe_failure(connection), total_s)
    except DeadlineExceeded as error:
        return str(error)


def _connect_and_describe_failure(connection: Connection) -> str | None:
    try:
        with connection:
            _connect_with_one_retry(connection)
            # A file is only opened by the first request. "No such queue" counts as a response.
            with suppress(*connection.channel_errors):
                connection.default_channel.queue_declare(PROBE_QUEUE, passive=True)
    except Exception as error:  # Each client library has its own exception classes.
        return summarize_error(error)
    return None


def _connect_with_one_retry(connection: Connection) -> None:
    connection.ensure_connection(max_retries=1, interval_start=0, interval_step=0, interval_max=0)
