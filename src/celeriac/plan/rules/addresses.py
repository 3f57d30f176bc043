"""Validation of the URLs of the broker, the result backend and the databases."""

import re
import sqlite3
from collections import Counter
from collections.abc import Mapping
from typing import Any
from urllib.parse import parse_qsl, quote, urlsplit

from celeriac.plan.app_urls import SET_BY_APP, lacks_address
from celeriac.plan.brokers import (
    BROKERS,
    STOCK_REDIS_TRANSPORTS,
    capabilities_of,
    default_coordination_url,
    describe_scheme,
    is_host_local_store,
    is_postgres_url,
    scheme_of,
    split_failover_urls,
)
from celeriac.plan.model import Plan, queues_receiving_prioritized_tasks, rabbitmq_queue_type
from celeriac.plan.needs import DEFAULT_PORTS, parse_hosts_and_ports
from celeriac.plan.postgres import parse_url
from celeriac.plan.report import PlanPath, ProblemReport, spelling_suggestion_or_fix, truncate_text
from celeriac.plan.stores import main_stores_of, stores_of
from celeriac.system.patterns import LazyPattern

#: The result backend schemes of Celery 5.7 and Celeriac.
RESULT_BACKEND_SCHEMES = (
    "sqlite", "redis", "rediss", "sentinel", "postgresql", "postgres", "rpc", "db", "cache", "memcache", "memcached",
    "django-db", "django-cache", "mongodb", "mongodb+srv", "cassandra", "elasticsearch", "couchbase", "couchdb",
    "arangodb", "dynamodb", "azureblockblob", "cosmosdbsql", "s3", "gs", "gcs", "file", "filesystem", "consul",
    "disabled", "django",
)  # fmt: skip
#: Celery also accepts the import path of a backend class, optionally followed by "+" and a URL.
_CLASS_PATH = LazyPattern(r"(?:[A-Za-z_]\w*[.:])+_?[A-Z]\w*(?:\+|://|$)")
STATE_SCHEMES = ("sqlite", "postgresql", "postgres", "django")
COORDINATION_SCHEMES = (
    "redis",
    "rediss",
    "unix",
    "redis+cluster",
    "rediss+cluster",
    "sentinel",
    *STATE_SCHEMES,
)
#: The first SQLite version with RETURNING, the newest feature that Celeriac uses.
_SQLITE_MIN = (3, 35)
#: The query parameters that kombu accepts in a broker URL, in addition to those that start with "ssl_".
_BROKER_PARAMETERS = frozenset(
    [
        "connect_timeout",
        "credential_provider",
        "heartbeat",
        "hostname",
        "insist",
        "login_method",
        "password",
        "port",
        "ssl",
        "transport",
        "userid",
        "virtual_host",
    ]
)
#: The connection parameters of libpq 18.
_LIBPQ_PARAMETERS = (
    "application_name", "channel_binding", "client_encoding", "connect_timeout", "dbname", "fallback_application_name",
    "gssdelegation", "gssencmode", "gsslib", "host", "hostaddr", "keepalives", "keepalives_count", "keepalives_idle",
    "keepalives_interval", "krbsrvname", "load_balance_hosts", "max_protocol_version", "min_protocol_version",
    "oauth_client_id", "oauth_client_secret", "oauth_issuer", "oauth_scope", "options", "passfile", "password", "port",
    "require_auth", "requirepeer", "scram_client_key", "scram_server_key", "service", "ssl_max_protocol_version",
    "ssl_min_protocol_version", "sslcert", "sslcertmode", "sslcompression", "sslcrl", "sslcrldir", "sslkey",
    "sslkeylogfile", "sslmode", "sslnegotiation", "sslpassword", "sslrootcert", "sslsni", "target_session_attrs",
    "tcp_user_timeout", "user",
)  # fmt: skip
_SSL_MODES = ("disable", "allow", "prefer", "require", "verify-ca", "verify-full")
_HOST_AND_PORT = LazyPattern(r"(?:[\w.%-]+|\[[\w:.%]+\])(?::\d+)?")


def has_shared_broker_but_local_coordination(plan: Plan) -> bool:
    """Return whether the broker can be shared between hosts, but the coordination store is local to one host."""
    coordination = plan.coordination
    is_left_to_app = plan.app is not None and lacks_address(plan.broker)
    if is_left_to_app and coordination == default_coordination_url(plan.broker, plan.state):
        # The store will be derived again from the address that the app supplies.
        coordination = default_coordination_url(f"{scheme_of(plan.broker)}://host", plan.state)
    return is_host_local_store(coordination) and not all(map(is_host_local_store, plan.broker_urls))


def validate_broker_and_store_urls(plan: Plan, report: ProblemReport) -> None:
    """Report URLs that are malformed or unsupported, and limits that the broker cannot enforce."""
    _check_url_passwords_escaped(plan, report)
    _check_database_numbers_and_parameters(plan, report)
    _check_postgres_urls(plan, report)
    _check_broker_url(plan, report)
    _check_broker_transport_setting(plan, report)
    _check_result_backend_url(plan, report)
    _check_tls_certificate_verification(plan, report)
    _check_sqlite_version(plan, report)
    state = scheme_of(plan.state)
    if state.partition("+")[0] not in STATE_SCHEMES:
        report.add(
            ("state",),
            "PLAN-042",
            f"the records cannot be kept at {_quote_scheme_for_message(state)}.",
            known=STATE_SCHEMES,
            fix=spelling_suggestion_or_fix(state, STATE_SCHEMES, "write sqlite:///.celeriac/records.db"),
            needs=[("broker",)],
        )
    coordination_scheme = scheme_of(plan.coordination)
    if plan.coordination != plan.state and coordination_scheme.partition("+")[0] not in COORDINATION_SCHEMES:
        report.add(
            ("coordination",),
            "PLAN-047",
            f"coordination does not support the URL scheme {_quote_scheme_for_message(coordination_scheme)}.",
            known=COORDINATION_SCHEMES,
            fix=spelling_suggestion_or_fix(
                coordination_scheme,
                COORDINATION_SCHEMES,
                "remove it, so that coordination uses the `state` database",
            ),
        )
    _check_required_service_urls(plan, report)
    for name, queue in plan.queues.items():
        unbounded_schemes = [scheme_of(url) for url in plan.broker_urls if not capabilities_of(url).bounded]
        if queue.max_length is not None and unbounded_schemes:
            report.add(
                ("queues", name, "max_length"),
                "PLAN-043",
                f'queue "{truncate_text(name)}" sets max_length, '
                f"which {_quote_scheme_for_message(unbounded_schemes[0])} brokers do not enforce.",
                fix="remove max_length, or use a postgresql, redis, amqp or sqlite broker",
                needs=[("broker",)],
            )
        if (
            name in queues_receiving_prioritized_tasks(plan)
            and rabbitmq_queue_type(plan, name) == "quorum"
            and any(capabilities_of(url).declares_bounds for url in plan.broker_urls)
        ):
            report.add(
                ("queues", name, "type"),
                "PLAN-187",
                f'queue "{truncate_text(name)}" is a quorum queue, '
                "which has ten priority levels only from RabbitMQ 4.3.",
                ending="It has two in 4.0 to 4.2, and none before.",
                fix='set type = "classic", or use RabbitMQ 4.3 or later',
                severity="warning",
                needs=[("broker",)],
            )
        if queue.max_length is None and queue.when_full != "block":
            report.add(
                ("queues", name, "when_full"),
                "PLAN-044",
                f'queue "{truncate_text(name)}" sets when_full, but has no max_length.',
                fix="add max_length, or remove when_full",
                needs=[("queues", name, "max_length")],
            )


def _check_url_passwords_escaped(plan: Plan, report: ProblemReport) -> None:
    """Reject unescaped passwords before a client library mistakes a piece of one for a host and prints it."""
    for store in (store for store in stores_of(plan) if store.scope == "server"):
        # kombu splits broker URLs at semicolons, and Celery does the same for Sentinel result backends.
        is_list = store.name == "broker" or scheme_of(store.url) == "sentinel"
        if any(_has_unescaped_password(url, is_list=is_list) for url in split_failover_urls(store.url)):
            key = store.key
            report.add(
                store.path,
                "PLAN-087",
                f"the URL in {key} cannot be parsed, because its password contains a reserved character.",
                known=[f"{char} as {quote(char, safe='')}" for char in "/?#[];@"],
                fix="percent-encode these characters in the password",
            )
            return  # The other settings may default to this URL.


def _check_database_numbers_and_parameters(plan: Plan, report: ProblemReport) -> None:
    """Reject a database that is not a number, and broker query parameters that kombu does not accept."""
    for store in main_stores_of(plan):
        key = store.name
        for url in split_failover_urls(store.url):
            if not describe_scheme(url).numbers_databases or _has_unescaped_password(url, is_list=True):
                continue
            address, _, query = url.partition("://")[2].partition("?")
            names = {name for name, _ in parse_qsl(query) if not name.startswith("ssl_")}
            # A placeholder may be filled in later, for example in a rendered deployment.
            if "$" not in address and not re.fullmatch(r"/*\d*/?", address.partition("/")[2]):
                problem, fix = "a database that is not a number", "end the URL with a number, such as /0"
            elif key == "broker" and names - _BROKER_PARAMETERS:
                problem = "a query parameter that kombu rejects"
                fix = "move it to broker_transport_options in [celery]"
            else:
                continue
            report.add((key,), "PLAN-251", f"the URL in [celeriac].{key} has {problem}.", fix=fix)
            return  # The other settings may default to this URL.


def _check_postgres_urls(plan: Plan, report: ProblemReport) -> None:
    """Reject malformed PostgreSQL URLs, and broker parameters that libpq does not accept."""
    for store in main_stores_of(plan):
        key, url = store.name, store.url
        if not is_postgres_url(url):
            continue
        # A placeholder may be filled in later, for example in a rendered deployment.
        if "${" in url or any(
            _has_unescaped_password(part, is_list=key == "broker") for part in split_failover_urls(url)
        ):
            return
        if found := _find_postgres_url_problem(url, is_broker=key == "broker"):
            report.add((key,), "PLAN-252", f"the URL in [celeriac].{key} has {found[0]}.", fix=found[1])
            return  # The other settings may default to this URL.


def _find_postgres_url_problem(url: str, *, is_broker: bool) -> tuple[str, str] | None:
    """Return the first problem in a PostgreSQL URL and its fix."""
    if len(split_failover_urls(url)) > 1:
        return (
            "several URLs",
            "write postgresql://user:password@host1,host2/database",
        )
    try:
        options = parse_url(url).options
    except ValueError as error:
        address = (
            "django://ALIAS"
            if scheme_of(url) == "django"
            else "postgresql://user:password@host:5432/database"
        )
        return str(error), f"write {address}, optionally followed by ?schema=name"
    unknown = next((name for name in options if name not in _LIBPQ_PARAMETERS), None)
    if unknown == "ssl":
        return 'a value of "ssl" other than "true"', f"write sslmode= and one of {', '.join(_SSL_MODES)}"
    if is_broker and unknown is not None:
        return f'the unknown parameter "{truncate_text(unknown)}"', spelling_suggestion_or_fix(
            unknown,
            ("schema", "credential_provider", *_LIBPQ_PARAMETERS),
            "remove it; only schema, credential_provider and libpq's parameters are accepted",
        )
    if options.get("sslmode", "prefer") not in _SSL_MODES:
        return "an invalid sslmode", f"use one of {', '.join(_SSL_MODES)}"
    return None


def _has_unescaped_password(url: str, *, is_list: bool) -> bool:
    """Return whether a parser would end the password of a URL before the @ that precedes the host."""
    user, colon, _ = url.partition("://")[2].rpartition("@")[0].partition(":")
    if not colon or re.search(r"[/?#]", user):
        return False
    try:
        parts = urlsplit(url)
    except ValueError:
        return True
    credentials, _, hosts = parts.netloc.rpartition("@")
    if is_list and ";" in credentials:
        return True
    if "@" not in parts.path + parts.query + parts.fragment:
        return re.search(r":\d*[^\d:,;\]][^:,;\]]*\Z", hosts) is not None  # The port is not a number.
    # An @ after the hosts is valid only in the name of a virtual host or database, or in a query value.
    return bool(
        not all(_HOST_AND_PORT.fullmatch(host) for host in re.split("[,;]", hosts))
        or "@" in parts.fragment
        or re.search(r"(?:\A|&)(?![\w.-]+=)[^&]*@", parts.query)
        or re.search("@" if describe_scheme(url).numbers_databases else "@.*[:/]", parts.path)
    )


def _check_broker_url(plan: Plan, report: ProblemReport) -> None:
    for url, count in Counter(plan.broker_urls).items():
        if count > 1:
            report.add(
                ("broker",),
                "PLAN-049",
                f"a {_quote_scheme_for_message(scheme_of(url))} broker is named {count} times.",
                fix="list each broker once, in order of preference",
            )
    for url in split_failover_urls(";".join(plan.broker_urls)):
        scheme = scheme_of(url)
        if scheme not in BROKERS:
            report.add(
                ("broker",),
                "PLAN-040",
                f"the broker URL scheme {_quote_scheme_for_message(scheme)} is not supported.",
                known=BROKERS,
                fix=spelling_suggestion_or_fix(scheme, BROKERS, "use a URL with one of the known schemes"),
            )


def _check_broker_transport_setting(plan: Plan, report: ProblemReport) -> None:
    transport = plan.celery.get("broker_transport")
    others = [scheme_of(url) for url in plan.broker_urls if not capabilities_of(url).uses_stock_lists]
    if transport in STOCK_REDIS_TRANSPORTS and others:
        report.add(
            ("celery", "broker_transport"),
            "PLAN-029",
            "broker_transport selects Celery's Redis transport, "
            f"which cannot connect to a {_quote_scheme_for_message(others[0])} broker.",
            fix="remove it, because the URL scheme selects the transport",
            needs=[("broker",)],
        )


def _check_result_backend_url(plan: Plan, report: ProblemReport) -> None:
    scheme = scheme_of(plan.results) or plan.results.partition(":")[0]
    if _CLASS_PATH.match(plan.results):
        return
    if scheme.partition("+")[0] not in RESULT_BACKEND_SCHEMES and scheme not in RESULT_BACKEND_SCHEMES:
        report.add(
            ("results",),
            "PLAN-041",
            f"the result backend scheme {_quote_scheme_for_message(scheme)} is not a built-in one.",
            known=RESULT_BACKEND_SCHEMES,
            fix=spelling_suggestion_or_fix(
                scheme, RESULT_BACKEND_SCHEMES, "check that an installed package provides this result backend"
            ),
            severity="warning",
            needs=[("broker",)],
        )


def _check_required_service_urls(plan: Plan, report: ProblemReport) -> None:
    for index, url in enumerate(plan.needs):
        try:
            parse_hosts_and_ports(url or "tcp://left.out:1")
        except ValueError:
            report.add(
                ("needs", index),
                "PLAN-203",
                "a URL of [celeriac].needs has no host, or no port.",
                known=[f"{scheme}://" for scheme in DEFAULT_PORTS],
                fix="write tcp://HOST:PORT, or a URL whose scheme has a default port",
            )


def _check_tls_certificate_verification(plan: Plan, report: ProblemReport) -> None:
    """Report TLS URLs that do not verify the server's certificate, which kombu skips by default."""
    urls_by_path = [(("broker",), url) for url in dict.fromkeys(plan.broker_urls)]
    if plan.results not in plan.broker_urls:
        urls_by_path.append((("results",), plan.results))
    for path, url in urls_by_path:
        if re.search(r"[?&]ssl_cert_reqs=(CERT_)?NONE(&|$)", url, re.IGNORECASE):
            _warn_of_unchecked_certificate(report, path, "write ssl_cert_reqs=required")
    if not leaves_tls_to_app(plan):
        check_tls_settings(plan, plan.celery, report)


def leaves_tls_to_app(plan: Plan) -> bool:
    """Return whether the plan's rediss URLs can be judged only with the settings of its app.

    A list of brokers cannot wait for those, because commands try its URLs without importing the app.
    """
    if plan.app is None or plan.brokers:
        return False
    return any(describe_scheme(url).needs_cert_reqs for url in (plan.broker, plan.results))


def check_tls_settings(plan: Plan, settings: Mapping[str, Any], report: ProblemReport) -> None:
    """Report the rediss URLs without `ssl_cert_reqs` for which the Celery settings check no certificate either."""
    for url in dict.fromkeys(plan.broker_urls):
        _check_tls_setting(plan, report, ("broker",), url, settings, "broker_use_ssl")
    has_inherited = bool(settings.get("broker_use_ssl")) and _is_on_broker_server(plan, plan.results)
    is_like_broker = has_inherited or plan.results in plan.broker_urls
    if settings.get("redis_backend_use_ssl") or not is_like_broker:
        _check_tls_setting(plan, report, ("results",), plan.results, settings, "redis_backend_use_ssl")


def _is_on_broker_server(plan: Plan, url: str) -> bool:
    def server(url: str) -> str:
        return re.split("[/?]", url.partition("://")[2])[0].rpartition("@")[2]

    return server(url) in map(server, plan.broker_urls)


def _check_tls_setting(
    plan: Plan, report: ProblemReport, path: PlanPath, url: str, settings: Mapping[str, Any], setting: str
) -> None:
    if lacks_address(url) or not describe_scheme(url).needs_cert_reqs:
        return
    if "ssl_cert_reqs=" in url.partition("?")[2]:
        return
    options = settings.get(setting)
    if not (isinstance(options, Mapping) and options):
        report.add(
            path,
            "PLAN-085",
            "this rediss URL does not set ssl_cert_reqs, so the certificate is not checked.",
            ending=f"There is no {setting} setting either.",
            known=["ssl_cert_reqs=required", "ssl_cert_reqs=optional", "ssl_cert_reqs=none"],
            fix="end the URL in ?ssl_cert_reqs=required, with &ssl_ca_certs=/path for a private CA; "
            "a provider that publishes no CA, such as Heroku, needs ?ssl_cert_reqs=none",
            # Stock Celery runs with such a URL, and the plan does not contain this one.
            severity="warning" if plan.because == SET_BY_APP else "error",
        )
    elif options.get("ssl_cert_reqs", "required") in (None, 0, "none", "CERT_NONE"):
        _warn_of_unchecked_certificate(report, path, f"set ssl_cert_reqs in {setting} to ssl.CERT_REQUIRED")


def _warn_of_unchecked_certificate(report: ProblemReport, path: PlanPath, change: str) -> None:
    report.add(
        path,
        "PLAN-086",
        "the server's certificate is not checked: an attacker on the network can read and change the traffic.",
        fix=f"{change}, with ssl_ca_certs for a private CA, unless your provider publishes no CA",
        severity="warning",
    )


def _check_sqlite_version(plan: Plan, report: ProblemReport) -> None:
    """Report SQLite URLs if this Python's SQLite library is too old."""
    if sqlite3.sqlite_version_info >= _SQLITE_MIN:
        return
    for store in sorted(main_stores_of(plan), key=lambda store: store.name == "state"):
        if not capabilities_of(store.url).has_server:
            report.add(
                store.path,
                "PLAN-195",
                f"this Python has SQLite {sqlite3.sqlite_version}, and Celeriac needs 3.35 or newer.",
                fix="use a Python with a newer SQLite (from uv, conda or a python image), or use a server",
                # Tasks still run without the records, but they are not recorded.
                severity="warning" if store.name == "state" else "error",
            )
            return


def _quote_scheme_for_message(scheme: str) -> str:
    return f'"{truncate_text(scheme)}"' if scheme else "no scheme"
