"""PostgreSQL URLs: `postgresql://user:password@host/database?schema=name`, or `django://ALIAS?schema=name`."""

import re
from dataclasses import dataclass, field, replace
from typing import Any
from urllib.parse import unquote

from celeriac.errors import PlanError
from celeriac.plan.effective import load_registered_apps
from celeriac.redaction import redacted_url
from celeriac.system.patterns import LazyPattern

DJANGO_SCHEME = "django"
#: Celeriac's schema. In `public`, the application's migration tool would find tables that it does not manage.
DEFAULT_SCHEMA = "celeriac"

_URL = LazyPattern(
    r"(?P<scheme>[\w+.-]+)://(?:(?P<user>[^:/?]*)(?::(?P<password>[^/?]*))?@)?"
    r"(?P<hosts>[^/?@]*)(?:/(?P<database>[^?]*))?(?:\?(?P<query>.*))?\Z"
)
_HOST = LazyPattern(r"(?:\[(?P<ipv6>[\w:.%]+)\]|(?P<name>[^\s:;\[\]]*))(?::(?P<port>[0-9]{0,5}))?\Z")
_SCHEMA = LazyPattern(r"(?!pg_)[a-z_][a-z0-9_]{0,62}\Z")
#: The connection arguments that Django adds for its own cursors and types.
_DJANGO_ARGUMENTS = ("cursor_factory", "context", "prepare_threshold")


@dataclass(frozen=True)
class PostgresUrl:
    """A parsed PostgreSQL URL.

    Attributes:
        at: The URL without its password, for error messages.
        schema: The schema of Celeriac's tables, if the URL specifies one.
        django_alias: The key in Django's `DATABASES` that specifies the server, if the URL does not.
        options: The libpq parameters that the URL specifies.
        credential_provider: The import path of the class that supplies each connection's password.
    """

    at: str
    schema: str | None
    django_alias: str | None
    options: dict[str, str] = field(repr=False, hash=False)
    credential_provider: str | None = None

    def qualified_table_name(self, name: str) -> str:
        """Return the name of a table as SQL, with the schema if there is one."""
        return name if self.schema is None else f'"{self.schema}".{name}'

    def connect_arguments(self) -> dict[str, Any]:
        """Return the arguments of `psycopg.connect`. Call this for each connection, because Django's may change.

        Raises:
            PlanError: If the Django database is not configured or is not PostgreSQL (PLAN-253).
        """
        parameters = {} if self.django_alias is None else _read_django_database(self.django_alias, self.at)[0]
        parameters |= self.options
        if "," in str(parameters.get("host")):
            # libpq would otherwise accept a standby.
            parameters.setdefault("target_session_attrs", "read-write")
        return parameters

    def assumed_role(self) -> str | None:
        """Return the `assume_role` of a Django database. Errors are those of `connect_arguments`."""
        return None if self.django_alias is None else _read_django_database(self.django_alias, self.at)[1]


def parse_url(url: str) -> PostgresUrl:
    """Parse the URL of a PostgreSQL database. Every scheme except `django` is treated as `postgresql`.

    Raises:
        ValueError: If the URL is malformed. The message completes "the URL has ...", and contains no secret.
    """
    found = _URL.match(url)
    if found is None:
        raise ValueError("an invalid form")
    query = _parse_query(found["query"] or "")
    options = dict(query)
    schema, provider = options.pop("schema", None), options.pop("credential_provider", None)
    if schema is not None and not _SCHEMA.match(schema):
        raise ValueError("a schema that is not a lower-case SQL name of up to 63 characters")
    if found["scheme"] == DJANGO_SCHEME:
        if found["user"] is not None or found["database"] or not re.fullmatch(r"[\w-]*", found["hosts"]):
            raise ValueError("something other than the alias of a Django database")
        return PostgresUrl(redacted_url(url), schema, found["hosts"] or "default", options, provider)
    address = {"user": found["user"], "password": found["password"], "dbname": found["database"]}
    parameters = {name: unquote(value) for name, value in address.items() if value}
    parameters |= _libpq_host_and_port_parameters(found["hosts"].split(","))
    query_hosts = [value for name, value in query if name == "host"]
    if len(query_hosts) > 1 or any(re.fullmatch(r"[\w.-]+:[0-9]+", host) for host in query_hosts):
        # SQLAlchemy's notation: ?host=a:5432&host=b:5432
        options |= _libpq_host_and_port_parameters(query_hosts)
    at = redacted_url(f"postgresql://{url.partition('://')[2]}")
    return PostgresUrl(at, schema, None, parameters | options, provider)


def parse_broker_url(url: str) -> PostgresUrl:
    """Parse a URL like `parse_url`, with the broker's default schema if it specifies none."""
    parsed = parse_url(url)
    return parsed if parsed.schema else replace(parsed, schema=DEFAULT_SCHEMA)


def store_url_in_broker_database(broker: str) -> str:
    """Return the URL under which another store shares the database and the schema of a PostgreSQL broker."""
    if re.search(r"[?&]schema=", broker):
        return broker
    return f"{broker.rstrip('?&')}{'&' if '?' in broker.rstrip('?') else '?'}schema={DEFAULT_SCHEMA}"


def is_same_schema(first: str, second: str) -> bool:
    """Return whether two URLs specify the same server, database and schema, regardless of user and options."""

    def location(url: str) -> tuple[str | None, ...]:
        parsed = parse_url(url)
        options = {"port": "5432", "dbname": parsed.options.get("user")} | parsed.options
        return (parsed.django_alias, parsed.schema, *map(options.get, ("host", "port", "dbname")))

    try:
        return location(first) == location(second)
    except ValueError:
        return first == second


def _parse_query(query: str) -> list[tuple[str, str]]:
    """Parse parameters as libpq does: a plus sign is not a space, and `ssl=true` means `sslmode=require`."""
    if not query:
        return []
    parameters = []
    for parameter in query.removesuffix("&").split("&"):
        name, equals, value = map(unquote, parameter.partition("="))
        if not equals:
            raise ValueError("a query parameter without a value")
        if name == "options":
            # Earlier releases and `urlencode` write the spaces between options as plus signs.
            value = re.sub(r"\+(?=-[-c])|(?<=-c)\+", " ", value)
        parameters.append(("sslmode", "require") if (name, value) == ("ssl", "true") else (name, value))
    return parameters


def _libpq_host_and_port_parameters(addresses: list[str]) -> dict[str, str]:
    hosts, ports = [], []
    for address in addresses:
        found = _HOST.match(address)
        if found is None or (found["port"] and not 0 < int(found["port"]) < 65536):
            raise ValueError("an invalid host or port")
        hosts.append(unquote(found["ipv6"] or found["name"]))
        ports.append(found["port"] or "")
    return {name: ",".join(values) for name, values in (("host", hosts), ("port", ports)) if any(values)}


def _read_django_database(alias: str, at: str) -> tuple[dict[str, Any], str | None]:
    """Return the connection parameters of a Django database, and its `assume_role`."""
    try:
        from django.conf import settings  # noqa: PLC0415 - Django is optional
        from django.core.exceptions import ImproperlyConfigured  # noqa: PLC0415
        from django.db import connections  # noqa: PLC0415
    except ImportError:
        raise PlanError(
            "PLAN-253",
            "Django is not installed here.",
            at=at,
            fix="install Django, or use a postgresql:// URL",
        ) from None
    if not settings.configured:
        # The app's module usually sets DJANGO_SETTINGS_MODULE.
        load_registered_apps()
    try:
        if alias not in connections:
            raise PlanError(
                "PLAN-253",
                f'settings.DATABASES has no database "{alias}".',
                at=at,
                known=connections,
                fix="use one of the known aliases",
            )
        database = connections[alias]
        if database.vendor != "postgresql":
            raise PlanError(
                "PLAN-253",
                f'the Django database "{alias}" is {database.display_name}, not PostgreSQL.',
                at=at,
                fix="use the alias of a PostgreSQL database, or another broker in this environment",
            )
        parameters = database.get_connection_params()
    except (ImproperlyConfigured, ImportError) as error:
        raise PlanError(
            "PLAN-253",
            f"Django's database settings cannot be read in this process: {error}",
            at=at,
            fix="run `python manage.py celeriac`, or set DJANGO_SETTINGS_MODULE",
        ) from error
    arguments = {name: value for name, value in parameters.items() if name not in _DJANGO_ARGUMENTS}
    return arguments, database.settings_dict["OPTIONS"].get("assume_role")
