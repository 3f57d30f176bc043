"""Lets the operator's own servers replace those of a rendered Compose project.

One `.env` often serves both development and Compose. A URL in it that names another host must win, but one that names
localhost or a file cannot work in a container. Compose cannot compare values, so it passes both its own URL and the
operator's, and each container chooses.

In the rendered image, Python chooses as it starts. In other images, importing Celeriac does.
`python -m celeriac_probe.own_servers COMMAND` chooses for any program.
"""

import os
import re

#: Precedes the name of a variable, in the variable that has the operator's value for it.
PREFIX = "CELERIAC_OWN_"

_SERVICES = ("redis", "rabbitmq", "postgres")
#: Brokers whose URL needs no host, because AWS's region or Django's settings locate the server.
_HOSTLESS_SCHEMES = ("sqs", "django")
_THIS_HOST = r"(.+\.)?localhost|127(\.\d+)+|0\.0\.0\.0|\[::1\]"


def names_other_host(url: str) -> bool:
    """Return whether a URL names a server that is neither on this host nor a service of the Compose project."""
    host = _host_of(url)
    if not host:
        return url.partition("://")[0].lower() in _HOSTLESS_SCHEMES
    return host not in _SERVICES and not re.fullmatch(_THIS_HOST, host)


def _host_of(url: str) -> str:
    # A PostgreSQL URL can have its host in the query, which then takes precedence.
    in_query = re.search(r"[?&]host(?:addr)?=([\w.-]+)", url)
    # `urlsplit` refuses some lists of hosts.
    found = in_query or re.match(r"[\w+]+://(?:[^/]*@)?(\[.*?\]|[^:/?,;@]+)", url)
    return found[1].lower() if found else ""


def use_own_servers() -> None:
    """Replace each URL of a Compose service in the environment with the operator's, if that names another host."""
    for name in list(os.environ):
        if not name.startswith(PREFIX):
            continue
        variable = name.removeprefix(PREFIX)
        is_overridden = _host_of(os.environ.get(variable, "")) not in _SERVICES
        if names_other_host(os.environ[name]) and not is_overridden:
            os.environ[variable] = os.environ[name]
