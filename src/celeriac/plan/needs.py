"""Extraction of hosts and ports from the server URLs in a plan."""

import ipaddress
import re
from urllib.parse import urlsplit

#: The default port for each URL scheme.
DEFAULT_PORTS = {
    "http": 80,
    "https": 443,
    "redis": 6379,
    "rediss": 6379,
    "sentinel": 26379,
    "amqp": 5672,
    "amqps": 5671,
    "postgres": 5432,
    "postgresql": 5432,
    "mysql": 3306,
    "mongodb": 27017,
    "elasticsearch": 9200,
    "memcached": 11211,
}


def parse_hosts_and_ports(url: str) -> tuple[tuple[str, int], ...]:
    """Return the (host, port) pairs in a URL, which may list several, as in `mongodb://a,b/shop`.

    Raises:
        ValueError: If a host is missing, or a port is missing and the scheme has no default.
    """
    parts = urlsplit(url)
    default_port = (
        DEFAULT_PORTS.get(parts.scheme.partition("+")[0]) if not parts.scheme.endswith("+srv") else None
    )
    found = []
    for address in re.split("[,;]", parts.netloc.rpartition("@")[2]):
        host = urlsplit(f"//{address}")
        port = host.port or default_port
        if not host.hostname or port is None:
            raise ValueError("no port" if host.hostname else "no host")
        found.append((host.hostname, port))
    return tuple(found)


def is_loopback(host: str) -> bool:
    """Return whether a host is `localhost` or a loopback address."""
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def has_only_loopback_hosts(url: str) -> bool:
    """Return whether every host in a URL is a loopback host."""
    try:
        hosts = parse_hosts_and_ports(url)
    except ValueError:
        return False
    return bool(hosts) and all(is_loopback(host) for host, _ in hosts)
