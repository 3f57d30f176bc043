"""A real PostgreSQL server on a free loopback port, with a temporary data directory.

Set CELERIAC_TEST_POSTGRES to a directory that contains `initdb` and `postgres` to test another version.
"""

import os
import pwd
import shutil
import signal
import subprocess
import tempfile
import time
import uuid
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import psutil

from servers.redis_server import free_port
from support.waiting import eventually

STARTS_WITHIN_S = 60.0
#: Debian installs each version in a subdirectory.
DEBIAN = Path("/usr/lib/postgresql")
#: The settings of a server that does not have to survive a crash.
DISPOSABLE = {"fsync": "off", "shared_buffers": "16MB", "max_connections": "200"}
#: PostgreSQL's own defaults, of which these two decide whether a commit survives a crash.
DURABLE = {"fsync": "on", "synchronous_commit": "on"}


class PostgresServer:
    """A server whose user "postgres" needs no password."""

    def __init__(self, folder: Path, settings: Mapping[str, str]) -> None:
        self.folder = folder
        self.port = free_port()
        self._settings = settings
        self._process: subprocess.Popen[bytes] | None = None
        self._options: dict[str, Any] = {
            "stdin": subprocess.DEVNULL,
            "start_new_session": True,
            "cwd": folder,
        }
        if os.geteuid() == 0:
            # PostgreSQL refuses to run as root.
            nobody = pwd.getpwnam("nobody")
            os.chown(folder, nobody.pw_uid, nobody.pw_gid)
            self._options |= {"user": nobody.pw_uid, "group": nobody.pw_gid, "extra_groups": []}
        command = [find_program("initdb"), "-D", str(folder / "data"), "-U", "postgres", "--auth=trust"]
        command += ["--no-sync", "-E", "UTF8", "--locale=C"]
        subprocess.run(command, check=True, stdout=subprocess.DEVNULL, **self._options)

    @property
    def url(self) -> str:
        return f"postgresql://postgres@127.0.0.1:{self.port}/postgres"

    @property
    def pid(self) -> int:
        """The process id of the postmaster."""
        assert self._process is not None
        return self._process.pid

    def new_database(self) -> str:
        """Create an empty database and return its URL."""
        import psycopg

        name = f"db_{uuid.uuid4().hex}"
        with psycopg.connect(self.url, autocommit=True) as connection:
            connection.execute(f"CREATE DATABASE {name}")  # type: ignore[arg-type]
        return self.url.rpartition("/")[0] + f"/{name}"

    def start(self) -> None:
        """Start the server and wait until it accepts connections.

        Raises:
            TimeoutError: If it does not. The message includes its log.
        """
        import psycopg

        command = [find_program("postgres"), "-D", str(self.folder / "data"), "-p", str(self.port)]
        command += ["-h", "127.0.0.1", "-k", str(self.folder)]
        command += [f"--{name}={value}" for name, value in self._settings.items()]
        log = self.folder / "postgres.log"
        with log.open("ab") as out:
            self._process = subprocess.Popen(command, stdout=out, stderr=out, **self._options)
        deadline = time.monotonic() + STARTS_WITHIN_S
        while True:
            try:
                psycopg.connect(self.url, connect_timeout=2).close()
            except psycopg.OperationalError:
                if self._process.poll() is not None or time.monotonic() > deadline:
                    raise TimeoutError(f"PostgreSQL does not answer: {log.read_text()[-4000:]}") from None
                time.sleep(0.05)
            else:
                return

    def kill(self) -> None:
        """Send SIGKILL to the postmaster and all its children. The next `start` runs crash recovery."""
        assert self._process is not None
        # A stopped postmaster cannot fork a child that the list would miss.
        self._process.send_signal(signal.SIGSTOP)
        children = psutil.Process(self.pid).children(recursive=True)
        for child in children:
            with suppress(psutil.NoSuchProcess):
                child.kill()
        # A new postmaster refuses to start while an old process is attached to the shared memory.
        eventually(lambda: all(map(_has_exited, children)))
        self._process.kill()
        self._process.wait(STARTS_WITHIN_S)

    def stop(self) -> None:
        """Shut down in immediate mode, without a checkpoint."""
        if self._process is not None:
            # A test may have stopped the postmaster with SIGSTOP.
            self._process.send_signal(signal.SIGCONT)
            self._process.send_signal(signal.SIGQUIT)
            self._process.wait(STARTS_WITHIN_S)


@contextmanager
def running_postgres(
    settings: Mapping[str, str] = DISPOSABLE, parent: Path | None = None
) -> Iterator[PostgresServer]:
    """Run a server with these settings until the block ends. Its data is in `parent`, or the temporary directory.

    Raises:
        FileNotFoundError: If PostgreSQL is not installed.
        TimeoutError: If the server does not start.
    """
    folder = Path(tempfile.mkdtemp(prefix="celeriac-pg-", dir=parent))
    try:
        server = PostgresServer(folder, settings)
        try:
            server.start()
            yield server
        finally:
            server.stop()
    finally:
        shutil.rmtree(folder, ignore_errors=True)


def find_program(name: str) -> str:
    if directory := os.environ.get("CELERIAC_TEST_POSTGRES"):
        return str(Path(directory, name))
    versions = sorted(DEBIAN.glob(f"*/bin/{name}"), key=lambda path: float(path.parent.parent.name))
    found = str(versions[-1]) if versions else shutil.which(name)
    if found is None:
        raise FileNotFoundError(f"{name} of PostgreSQL is not installed: run scripts/install-servers")
    return found


def _has_exited(process: psutil.Process) -> bool:
    try:
        return bool(process.status() == psutil.STATUS_ZOMBIE)
    except psutil.NoSuchProcess:
        return True
