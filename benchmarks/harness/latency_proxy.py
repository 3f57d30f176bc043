"""A TCP proxy that delays data. `python -m benchmarks.harness.latency_proxy PORT DELAY_S` prints the proxy's port."""

import asyncio
import selectors
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from urllib.parse import urlsplit

# The default delay in each direction.
DELAY_S = 0.0005


@contextmanager
def running_proxy(port: int, delay_s: float = DELAY_S) -> Iterator[int]:
    """Run the proxy in a subprocess and yield its port."""
    command = [sys.executable, "-m", "benchmarks.harness.latency_proxy", str(port), str(delay_s)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        try:
            yield int(process.stdout.readline())
        finally:
            process.kill()


@contextmanager
def adding_latency(url: str, round_trip_s: float) -> Iterator[str]:
    """Yield a URL through which each round trip to a local server takes this much longer."""
    if not round_trip_s:
        yield url
        return
    port = urlsplit(url).port or 0
    with running_proxy(port, round_trip_s / 2) as proxy_port:
        yield url.replace(f":{port}/", f":{proxy_port}/")


class _ProxyConnection(asyncio.Protocol):
    """One side of a proxied connection. It forwards received data to the other side."""

    def __init__(self, delay_s: float, other: _ProxyConnection | None = None) -> None:
        self._delay_s = delay_s
        self.other = other
        self.transport: asyncio.Transport | None = None
        self._early: list[bytes] = []

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self.transport = transport
        for data in self._early:
            transport.write(data)

    def data_received(self, data: bytes) -> None:
        assert self.other is not None
        asyncio.get_running_loop().call_later(self._delay_s, self.other.write, data)

    def write(self, data: bytes) -> None:
        if self.transport is None:
            self._early.append(data)
        else:
            self.transport.write(data)

    def connection_lost(self, exc: Exception | None) -> None:
        if self.other is not None and self.other.transport is not None:
            self.other.transport.close()


async def _serve(port: int, delay_s: float) -> None:
    loop = asyncio.get_running_loop()
    tasks = set()

    def accept() -> _ProxyConnection:
        client_side = _ProxyConnection(delay_s)
        client_side.other = _ProxyConnection(delay_s, client_side)
        task = loop.create_task(
            loop.create_connection(lambda: client_side.other or client_side, "127.0.0.1", port)
        )
        tasks.add(task)
        task.add_done_callback(tasks.discard)
        return client_side

    server = await loop.create_server(accept, "127.0.0.1", 0)
    print(server.sockets[0].getsockname()[1], flush=True)
    await server.serve_forever()


if __name__ == "__main__":
    # Other selectors round timeouts to whole milliseconds.
    loop = asyncio.SelectorEventLoop(selectors.SelectSelector())
    loop.run_until_complete(_serve(int(sys.argv[1]), float(sys.argv[2])))
