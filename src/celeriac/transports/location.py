"""Translation of a broker URL into kombu's connection arguments, without importing a client library."""

from typing import NamedTuple

from celeriac.plan.brokers import cluster_node_urls, find_broker_scheme


class KombuUrlAndTransport(NamedTuple):
    """A URL in the form that kombu parses, and the transport class as "module:name"."""

    url: str
    transport: str


def to_kombu_url_and_transport(url: str) -> KombuUrlAndTransport | None:
    """Return the connection arguments for a URL, or None if kombu selects the right transport by itself."""
    scheme = find_broker_scheme(url)
    if scheme is None or scheme.transport is None:
        return None
    if servers := cluster_node_urls(url):
        url = ";".join(f"{scheme.alias}://{server}" for server in servers)
    elif scheme.alias and url.startswith(f"{scheme.name}://"):
        url = url.replace(f"{scheme.name}://", f"{scheme.alias}://")
    return KombuUrlAndTransport(url, scheme.transport)
