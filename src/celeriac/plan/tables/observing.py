"""Who watches: metrics and alerts, logs, Flower, traces, Sentry."""

from __future__ import annotations

from datetime import timedelta
from typing import Annotated, Literal

import msgspec

from celeriac.plan.tables import Duration, Range, Secret, Size

LogFormat = Literal["human", "json"]
LogLevel = Literal["DEBUG", "INFO", "WARNING", "ERROR", "CRITICAL"]


class Tracing(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Traces from send to run, by OpenTelemetry; needs the extra `otel`. Without this table nothing is traced.

    endpoint: where spans are sent, OTLP over HTTP, like "http://127.0.0.1:4318"; empty: the app's own provider.
    sample: how many of a hundred traces are kept.
    """

    endpoint: str = ""
    sample: Annotated[int, Range(0, 100)] = 100


class Sentry(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Failures for good, reported to Sentry; needs the extra `sentry`.

    dsn: the project's: "${SENTRY_DSN:-}"; empty: nothing is reported.
    environment: empty: the plan's environment, else "production".
    """

    dsn: str = ""
    environment: str = ""


class Oidc(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Signing in to the console by OpenID Connect, as Google, Microsoft, Okta, Keycloak and GitLab have it; needs the
    extra `oidc`.

    issuer: the provider's address, like "https://login.example.com/realms/shop"; empty: nobody signs in.
    client_id: by which the provider knows the console.
    client_secret: "${OIDC_SECRET:-}"; it also seals who has signed in, so a new one signs everybody out.
    url: where people reach the console, like "https://console.example.com". Register url/signin/done at the provider.
    user: what the provider tells of its users that names them in `roles`. Whom `roles` does not name may only look.
    """

    issuer: str = ""
    client_id: str = ""
    client_secret: Annotated[str, Secret()] = ""
    url: str = ""
    user: str = "email"


class Console(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The console, started with the plan. Without this table `celeriac up` runs one in a terminal, for this host alone.

    address: host and port; other hosts reach it only with `auth`.
    auth: "user:password", or several separated by commas; a program may send its password as a bearer token. Empty:
        only this host is let in.
    roles: by user: "viewer", "operator", "admin", or verbs separated by commas, like "replay, edit"; whom it does not
        name may only look. Empty: every user may do everything.
    hosts: names it is reached by, like "console.example.com"; empty with `auth`: any.
    oidc: the provider by which people sign in; `auth` is then for programs.
    """

    address: str = "127.0.0.1:5580"
    auth: Annotated[str, Secret()] = ""
    roles: dict[str, str] = {}
    hosts: tuple[str, ...] = ()
    oidc: Oidc | None = None


class Flower(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A Flower, started with the plan: Celery's web monitor, which shows workers and tasks and can revoke them.

    address: host and port; 0.0.0.0 lets other hosts in, and then wants `auth`.
    auth: "user:password", or several separated by commas; empty: everybody may do everything.
    url_prefix: its path behind a proxy, like "flower".
    pools: pools whose workers and tasks it shows; empty: all.
    broker_api: RabbitMQ's management API; empty: that of `[celeriac]`.
    keep_history: whether it still knows, after a restart, what it has seen.
    """

    address: str = "127.0.0.1:5555"
    auth: Annotated[str, Secret()] = ""
    url_prefix: str = ""
    pools: tuple[str, ...] = ()
    broker_api: Annotated[str, Secret()] = ""
    keep_history: bool = False


class Metrics(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Metrics and health, served by one process per host. Without this table nothing is counted or served.

    address: host and port; 0.0.0.0 lets other hosts in, and then wants `auth`.
    auth: "user:password" of who may scrape, or several separated by commas; empty: everybody.
    """

    address: str = "127.0.0.1:9540"
    auth: Annotated[str, Secret()] = ""


class Alerts(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """When `celeriac render prometheus` wakes somebody, where the plan does not say it elsewhere.

    failures: how many of a hundred ends of a task within ten minutes may be failures.
    letters: dead letters of a queue that may wait for a decision.
    oldest_age: how long a message may wait in a queue without `max_wait`.
    saturated: how long all slots of a pool may be busy while messages wait.
    runbooks: a page (.md or .html) with a heading for each alert, or a folder with a page for each.
    labels: labels on every alert, like a team.
    """

    failures: Annotated[int, Range(0, 100)] = 5
    letters: Annotated[int, Range(0, 1_000_000_000)] = 0
    oldest_age: Duration = timedelta(hours=1)
    saturated: Duration = timedelta(minutes=15)
    runbooks: str = "docs/runbooks.md"
    labels: dict[str, str] = {}


class LogFile(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A log file that all processes write, rotated when it is full.

    path: the file; its folder is made.
    level: what is less important is not written.
    loggers: only these, with those below them, like "django"; none named: all.
    max_size: at which size it is rotated, to PATH.1, PATH.2, and so on.
    keep: how many rotated files stay.
    format: None: as `[logs]` says.
    """

    path: str
    level: LogLevel = "INFO"
    loggers: tuple[str, ...] = ()
    max_size: Size = 10 * 1024 * 1024
    keep: Annotated[int, Range(0, 1000)] = 5
    format: LogFormat | None = None


class Logs(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """How workers, beat and the services log. Without this table: lines for people, as the app itself has set up.

    format: lines for people, or one JSON object a line.
    level: of standard error; CELERY_LOGLEVEL wins.
    files: further files, by name.
    """

    format: LogFormat = "human"
    level: LogLevel = "INFO"
    files: dict[str, LogFile] = {}
