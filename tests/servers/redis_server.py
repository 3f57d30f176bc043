"""A real Redis server on a free loopback port, with a temporary data directory."""

import atexit
import shutil
import socket
import subprocess
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import cache
from itertools import cycle, islice
from pathlib import Path

from support import janitor

STARTS_WITHIN_S = 60.0
#: Below the kernel's ephemeral ports, even with the 10,000 that a Redis Cluster adds for its bus.
_PORTS = range(12_000, 22_000)
_BLOCK = 200


@dataclass(frozen=True)
class RedisServer:
    """A running server; `url` names its database 0."""

    port: int
    folder: Path
    pid: int

    @property
    def url(self) -> str:
        return f"redis://127.0.0.1:{self.port}/0"

    def database(self, number: int) -> str:
        """Return the URL of database `number` (0 to 15), by which tests can isolate their data."""
        return f"redis://127.0.0.1:{self.port}/{number}"

    def delete_from_all_databases(self, *keys: str) -> None:
        """Delete keys wherever they exist, in one round trip."""
        from redis import Redis

        with Redis.from_url(self.url) as client, client.pipeline(transaction=False) as pipeline:
            for number in range(16):
                pipeline.execute_command("SELECT", number).delete(*keys)
            pipeline.execute(raise_on_error=False)

    def flush(self) -> None:
        """Empty every database."""
        from redis import Redis

        with Redis.from_url(self.url) as client:
            client.flushall()


def free_port() -> int:
    """Return a free loopback port that no other test process will get, even while its server restarts."""
    _, ports = _own_ports()
    with _first_free(islice(ports, _BLOCK)) as probe:
        return int(probe.getsockname()[1])


@cache
def _own_ports() -> tuple[socket.socket, Iterator[int]]:
    """Reserve a block of ports for this process by binding the first one, and hand out the others in turn."""
    claim = _first_free(_PORTS[::_BLOCK])
    atexit.register(claim.close)
    first = claim.getsockname()[1]
    return claim, cycle(range(first + 1, first + _BLOCK))


def _first_free(ports: Iterable[int]) -> socket.socket:
    bound = socket.socket()
    for port in ports:
        with suppress(OSError):
            bound.bind(("127.0.0.1", port))
            return bound
    bound.close()
    raise OSError(f"no port for a test server is free between {_PORTS.start} and {_PORTS.stop}")


@contextmanager
def running_redis(folder: Path) -> Iterator[RedisServer]:
    """Run a redis-server in `folder` until the block ends.

    Raises:
        FileNotFoundError: If it is not installed.
        TimeoutError: If it does not respond. The message includes its log.
    """
    program = shutil.which("redis-server")
    if program is None:
        raise FileNotFoundError("redis-server is not installed: run scripts/install-servers")
    port = free_port()
    log = folder / "redis.log"
    command = [program, "--port", str(port), "--bind", "127.0.0.1", "--dir", str(folder)]
    command += ["--save", "", "--appendonly", "no", "--logfile", str(log), "--daemonize", "no"]
    process = subprocess.Popen(command, stdin=subprocess.DEVNULL, start_new_session=True)
    janitor.register_process(process.pid)
    try:
        _wait_until_it_answers(port, process, log)
        yield RedisServer(port, folder, process.pid)
    finally:
        # SIGKILL also ends a server that a test has suspended, and its data is not needed.
        process.kill()
        process.wait()


def _wait_until_it_answers(port: int, process: subprocess.Popen[bytes], log: Path) -> None:
    from redis import Redis, exceptions

    deadline = time.monotonic() + STARTS_WITHIN_S
    with Redis(port=port, host="127.0.0.1", socket_timeout=1.0) as client:
        while True:
            try:
                client.ping()
            except exceptions.ConnectionError, exceptions.TimeoutError, TimeoutError:
                if process.poll() is not None or time.monotonic() > deadline:
                    words = log.read_text() if log.exists() else "no log"
                    raise TimeoutError(f"redis-server on port {port} does not answer: {words}") from None
                time.sleep(0.02)
            else:
                return
