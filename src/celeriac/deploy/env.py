"""The environment variables of deployed processes, and the `.env.example` file that lists them."""

import re
from collections.abc import Iterable, Iterator
from typing import Literal
from urllib.parse import urlsplit

import msgspec

from celeriac.deploy.application import application_variables
from celeriac.deploy.secrets import contains_secret
from celeriac.deploy.units import celeriac_render_command_text, has_purge_at_start_queues
from celeriac.plan import Plan, Variable
from celeriac.plan.reading import URL_OVERRIDE_VARIABLES
from celeriac.plan.rules.deploying import VARIABLE_KEYS
from celeriac.plan.time_limits import RENDERED_VARIABLE
from celeriac.plan.topology import FLOWER, flower_settings_by_process_name
from celeriac.redaction import has_named_secret

ServerKind = Literal["redis", "rabbitmq", "postgres"]

_KINDS: dict[str, ServerKind] = {
    "redis": "redis",
    "amqp": "rabbitmq",
    "pyamqp": "rabbitmq",
    "postgres": "postgres",
    "postgresql": "postgres",
}
LOCAL_HOSTS = ("localhost", "127.0.0.1", "::1")
PASSWORD_VARIABLES: dict[ServerKind, str] = {
    "redis": "REDIS_PASSWORD",
    "rabbitmq": "RABBITMQ_PASSWORD",
    "postgres": "POSTGRES_PASSWORD",
}
_PORTS: dict[ServerKind, int] = {"redis": 6379, "rabbitmq": 5672, "postgres": 5432}


FILE = ".env.example"
REDIS_MAXMEMORY = "1gb"
#: Values that need no quotes in a `.env` file.
_UNQUOTED_VALUE = re.compile(r"[\w@%+=:,./?-]*\Z")
#: The start of an assignment. Values are not parsed, so that a file in any tool's syntax is safe to append to.
_ASSIGNED_NAME = re.compile(r"^\s*(?:export\s+)?(\w+)\s*[=:]", re.MULTILINE)


def escape_dollar_signs_for_compose(text: str) -> str:
    """Escape dollar signs, so that Compose does not expand them as variables."""
    return text.replace("$", "$$")


class ComposeManagedServer(msgspec.Struct, frozen=True, kw_only=True):
    """A server that Compose runs, because the plan's URL points to localhost or to the service's name.

    Attributes:
        key: The plan key with the URL, such as "broker".
        variable: The environment variable that overrides the URL.
        path: The URL's path. It is either empty or starts with a slash.
        query: The part of the URL's query that also applies to Compose's server, with its question mark.
    """

    key: str
    variable: str
    kind: ServerKind
    scheme: str
    path: str
    query: str = ""

    def url(self, user: str, password: str, path: str | None = None) -> str:
        """Return the server's URL on the Compose network. `path` replaces the original path."""
        login = "" if self.kind == "redis" else user
        path = self.path if path is None else path
        return f"{self.scheme}://{login}:{password}@{self.kind}:{_PORTS[self.kind]}{path}{self.query}"


def compose_managed_servers(plan: Plan) -> tuple[ComposeManagedServer, ...]:
    """Return the servers that the plan expects to find on the same host."""
    return tuple(_iter_servers_with_localhost_urls(plan))


def _iter_servers_with_localhost_urls(plan: Plan) -> Iterator[ComposeManagedServer]:
    for key in URL_OVERRIDE_VARIABLES:
        if key in plan.beside_broker:
            continue
        url = getattr(plan, key)
        kind = _KINDS.get(url.partition("://")[0].partition("+")[0])
        if kind is None:
            continue
        parts = urlsplit(url)
        if parts.hostname in (*LOCAL_HOSTS, kind, None):
            schema = re.search(r"(?:\A|&)(schema=\w+)", parts.query)
            yield ComposeManagedServer(
                key=key,
                variable=env_variable_for_url_key(plan, key),
                kind=kind,
                scheme=parts.scheme,
                path=parts.path,
                query=f"?{schema[1]}" if schema else "",
            )


def env_variable_for_url_key(plan: Plan, key: str) -> str:
    """Return the variable that sets the URL of a plan key such as "broker".

    This is the variable that the plan itself refers to, if there is one, because the application may read it too.
    """
    plan_key = f"[celeriac].{key}"
    referenced_names = [
        variable.name for variable in plan.variables if plan_key in variable.at and variable.whole
    ]
    return referenced_names[0] if referenced_names else URL_OVERRIDE_VARIABLES[key]


def env_variables_to_forward(
    plan: Plan, overridden_keys: frozenset[str] = frozenset()
) -> tuple[Variable, ...]:
    """Return the variables to pass to the processes: those of the plan and those of the application.

    Args:
        plan: The plan.
        overridden_keys: Plan keys, such as "broker", that the deployment sets itself. Their variables are omitted.
    """
    plan_keys = {f"[celeriac].{key}" for key in overridden_keys}
    found = {variable.name: variable for variable in plan.variables if not set(variable.at) <= plan_keys}
    for name, variable in found.items():
        if (variable.default or "").endswith("://..."):
            # The server is on another host, and only the operator knows its address.
            found[name] = msgspec.structs.replace(variable, required=True)
    for variable in _env_variables_not_referenced_by_plan(plan):
        found.setdefault(variable.name, variable)
    known = {env_variable_for_url_key(plan, key) for key in overridden_keys}
    for key in VARIABLE_KEYS:
        for name in getattr(plan.deploy, key):
            before = found.get(name, Variable(name=name, default=""))
            if name != "CELERIAC_ENV":
                found[name] = msgspec.structs.replace(
                    before,
                    at=(*before.at, f"[deploy].{key}"),
                    required=before.required or key != "optional",
                    secret=before.secret or key == "secrets",
                )
    if plan.environment:
        known.add("CELERIAC_ENV")
    return tuple(variable for name, variable in found.items() if name not in known)


def fixed_variables(plan: Plan) -> dict[str, str]:
    """Return the variables whose values the rendered files contain. The operator sets the forwarded ones instead."""
    forwarded = {variable.name for variable in env_variables_to_forward(plan)}
    variables = {name: value for name, value in application_variables(plan).items() if name not in forwarded}
    variables[RENDERED_VARIABLE] = "1"
    return {**variables, "CELERIAC_ENV": plan.environment} if plan.environment else variables


def _env_variables_not_referenced_by_plan(plan: Plan) -> Iterator[Variable]:
    """Yield the variables that processes read although the plan does not refer to them."""
    referenced = {plan_key for variable in plan.variables for plan_key in variable.at}
    unprotected = tuple(plan_key for plan_key in _flower_auth_plan_keys(plan) if plan_key not in referenced)
    if unprotected:
        yield Variable(name="FLOWER_BASIC_AUTH", default="", at=unprotected, secret=True)
    if has_purge_at_start_queues(plan):
        yield Variable(
            name="CELERIAC_DEPLOYMENT", default="", at=("purge_at_start: a new value purges again",)
        )


def _flower_auth_plan_keys(plan: Plan) -> list[str]:
    return [
        "[flower].auth" if name == FLOWER else f"[flowers.{name.removeprefix(f'{FLOWER}-')}].auth"
        for name in flower_settings_by_process_name(plan)
    ]


def rabbitmq_and_postgres_user_name(plan: Plan) -> str:
    """Return the user name for the RabbitMQ and PostgreSQL services that Compose runs."""
    return re.sub(r"[^a-z0-9_]", "_", plan.name.lower())


def render(plan: Plan) -> dict[str, str]:
    """Return .env.example."""
    header = (
        f"# Variables for {plan.name}, generated by `{celeriac_render_command_text(plan, 'env')}`. "
        "Copy this to .env and fill it in.\n"
    )
    return {FILE: header + _format_entries(_iter_entries(plan))}


def render_additions(plan: Plan, content: str) -> str:
    """Return the text to append to a file with this content. It lists only the variables that the file lacks.

    The last assignment of a variable wins, so listing one again would erase its value.
    """
    names = _ASSIGNED_NAME.findall(content)
    lines = content.splitlines()
    missing = [
        (comment, assignment)
        for comment, assignment in _iter_entries(plan)
        if _name_in(assignment) not in names and assignment not in lines
    ]
    # The text begins with a line break, which also ends the file's last line if it has none.
    return _format_entries(missing)


def _name_in(assignment: str) -> str:
    return assignment.removeprefix("#").partition("=")[0]


def _format_entries(entries: Iterable[tuple[str, str]]) -> str:
    return "".join(f"\n{comment}\n{assignment}\n" for comment, assignment in entries)


def _iter_entries(plan: Plan) -> Iterator[tuple[str, str]]:
    """Yield each variable's comment and its assignment, which may be commented out."""
    servers = compose_managed_servers(plan)
    for kind in dict.fromkeys(address.kind for address in servers):
        yield (
            f"# The password of Compose's {kind} service. It is used in URLs, so use only letters and digits.",
            f"{PASSWORD_VARIABLES[kind]}=",
        )
        if kind == "redis":
            yield (
                "# The memory limit of Compose's redis service, at which it rejects writes instead of evicting tasks.",
                f"#REDIS_MAXMEMORY={REDIS_MAXMEMORY}",
            )
    overridden_keys: dict[str, list[ComposeManagedServer]] = {}
    for address in servers:
        overridden_keys.setdefault(address.variable, []).append(address)
    for name, addresses in overridden_keys.items():
        keys = ", ".join(f"[celeriac].{server.key}" for server in addresses)
        url = addresses[0].url(rabbitmq_and_postgres_user_name(plan), "PASSWORD")
        yield (
            f"# {keys}; set it to use your own {addresses[0].kind} server, which systemd and Kubernetes need",
            f"#{name}={_quote_env_value(url)}",
        )
    for variable in env_variables_to_forward(plan, frozenset(server.key for server in servers)):
        yield _variable_lines(plan, variable)


def _variable_lines(plan: Plan, variable: Variable) -> tuple[str, str]:
    """Return a variable's comment and its assignment."""
    name, usage = variable.name, ", ".join(variable.at)
    if set(variable.at) & set(_flower_auth_plan_keys(plan)):
        usage += " (user:password; Flower does not listen on a network without it)"
    if "[console].auth" in variable.at:
        usage += " (user:password; without it, the console admits only the token in its log)"
    if variable.required:
        return f"# {usage}; required", f"{name}="
    if "[metrics].auth" in variable.at and _has_autoscaled_pools(plan):
        return f"# {usage} (user:password); required by KEDA", f"{name}="
    if _has_secret_default(variable):
        return f"# {usage}; the plan has a default", f"#{name}="
    if name in plan.deploy.optional:
        # Comment it out, because the application would treat an empty string as a value.
        return f"# {usage}", f"#{name}={_quote_env_value(variable.default or '')}"
    if not variable.default:
        return f"# {usage}", f"{name}="
    return f"# {usage}; defaults to:", f"#{name}={_quote_env_value(variable.default)}"


def _has_autoscaled_pools(plan: Plan) -> bool:
    return any(pool.replica_range.min < pool.replica_range.max for pool in plan.pools.values())


def _has_secret_default(variable: Variable) -> bool:
    paths = (tuple(re.findall(r"\w+", key)) for key in variable.at)
    default = variable.default or ""
    if default and variable.secret and not variable.whole:
        # It may be the password of the URL around it.
        return True
    return has_named_secret(f"{variable.name}={default}") or any(
        contains_secret(path, default) for path in paths
    )


def _quote_env_value(value: str) -> str:
    """Quote a value for shells, systemd and Compose, but only if necessary, because kubectl keeps the quotes."""
    if _UNQUOTED_VALUE.match(value):
        return value
    if "'" not in value:
        return f"'{value}'"
    return '"' + re.sub(r'(["\\$`])', r"\\\1", value) + '"'
