"""Translation of psycopg's exceptions into coded errors. Importing this module reports a missing psycopg."""

import importlib.util

from celeriac.connections.postgres import is_out_of_connections
from celeriac.errors import BrokerError, BrokerUnavailable
from celeriac.origin import install_command
from celeriac.plan.postgres import PostgresUrl, parse_broker_url
from celeriac.redaction import redacted, redacted_url

if importlib.util.find_spec("psycopg") is None:
    raise BrokerError(
        "BROKER-656",
        "a PostgreSQL broker needs the package psycopg, which is not installed.",
        at="[celeriac].broker",
        fix=install_command("postgres"),
    )

#: A failed connection attempt has no SQLSTATE, so this is recognized by its text.
_READ_ONLY = ("session is read-only", "hot standby mode")
#: The SQLSTATE classes of invalid and oversized values.
_INVALID_DATA = ("22", "54")


def parse_broker_url_or_raise(url: str) -> PostgresUrl:
    """Parse a broker URL, or raise BROKER-657."""
    try:
        return parse_broker_url(url)
    except ValueError as error:
        raise BrokerError(
            "BROKER-657",
            f"the PostgreSQL broker's URL has {error}.",
            at=redacted_url(url),
            fix="write postgresql://user:password@host:5432/database, and percent-encode the password",
        ) from None


def to_broker_error(error: Exception, url: PostgresUrl) -> BrokerError:
    """Return the coded error for a psycopg exception. All but invalid data may pass, so workers retry them."""
    state = getattr(error, "sqlstate", None) or ""
    text = str(error).strip() or type(error).__name__
    reason = redacted(text.splitlines()[0].rstrip("."))
    if state == "42501" or (not state and "permission denied for" in text):
        return missing_privilege_error(reason, url)
    if state == "25006" or (not state and any(phrase in text for phrase in _READ_ONLY)):
        return read_only_error(reason, url)
    if is_out_of_connections(error):
        return _refusal(
            "BROKER-654",
            f"PostgreSQL has no free connection: {reason}.",
            at=url.at,
            fix="run fewer processes, raise the connection limit, or connect through PgBouncer",
        )
    if state.startswith(_INVALID_DATA) or type(error).__name__ == "DataError":
        return BrokerError(
            "BROKER-658",
            f"PostgreSQL cannot store a value: {reason}.",
            at=url.at,
            fix="keep the names of queues and exchanges short, and free of control characters",
        )
    return unavailable_error(reason, url)


def unavailable_error(reason: str, url: PostgresUrl) -> BrokerUnavailable:
    return BrokerUnavailable(
        "BROKER-651",
        f"the PostgreSQL broker is unavailable: {reason}.",
        at=url.at,
        fix="check that the server is running, accepts this user and database, and has free disk space",
    )


def missing_privilege_error(reason: str, url: PostgresUrl) -> BrokerUnavailable:
    return _refusal(
        "BROKER-652",
        f"the broker's PostgreSQL user lacks a privilege: {reason}.",
        at=url.at,
        fix=f'grant USAGE on schema "{url.schema}" and SELECT, INSERT, UPDATE and DELETE on all its tables; if they '
        "do not exist yet, grant CREATE, or have the owner run the output of `celeriac render sql`",
    )


def read_only_error(reason: str, url: PostgresUrl) -> BrokerUnavailable:
    return _refusal(
        "BROKER-653",
        f"the PostgreSQL broker is read-only: {reason}.",
        at=url.at,
        fix="connect to the primary server, or turn off default_transaction_read_only",
    )


def _refusal(code: str, message: str, *, at: str, fix: str) -> BrokerUnavailable:
    error = BrokerUnavailable(code, message, at=at, fix=fix)
    error.is_refusal = True
    return error
