"""A real PgBouncer in front of a PostgreSQL server."""

import os
import pwd
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import psycopg

from servers.redis_server import free_port
from support.programs import needed
from support.waiting import eventually


@contextmanager
def running_pgbouncer(
    database: str, folder: Path, *, sessions: int, mode: str = "transaction"
) -> Iterator[str]:
    """Yield a URL that reaches `database` through a PgBouncer with a fixed number of server sessions.

    If PgBouncer is not installed, the test is skipped, or fails in CI.
    """
    program = needed("pgbouncer")
    behind, port = urlsplit(database), free_port()
    name = behind.path.strip("/")
    settings = folder / "pgbouncer.ini"
    settings.write_text(
        f"[databases]\n{name} = host={behind.hostname} port={behind.port} user=postgres\n"
        f"[pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {port}\nunix_socket_dir =\nauth_type = any\n"
        f"pool_mode = {mode}\ndefault_pool_size = {sessions}\nmax_client_conn = 200\n"
    )
    # Opening /dev/stdin checks the file's permissions again, whatever the umask has made them.
    settings.chmod(0o644)
    options: dict[str, Any] = {}
    if os.geteuid() == 0:
        # It refuses to run as root.
        nobody = pwd.getpwnam("nobody")
        options = {"user": nobody.pw_uid, "group": nobody.pw_gid, "extra_groups": []}
    # Pass it on standard input, because other users cannot read the test's directory.
    with settings.open() as config, (folder / "pgbouncer.log").open("wb") as log:
        process = subprocess.Popen([program, "/dev/stdin"], stdin=config, stdout=log, stderr=log, **options)
    url = f"postgresql://postgres@127.0.0.1:{port}/{name}"

    def answers() -> bool:
        assert process.poll() is None, (folder / "pgbouncer.log").read_text()
        try:
            psycopg.connect(url, connect_timeout=2).close()
        except psycopg.OperationalError:
            return False
        return True

    try:
        eventually(answers)
        yield url
    finally:
        # SIGINT waits until the server sessions are free, which in session mode takes until the clients leave.
        process.send_signal(signal.SIGKILL if mode == "session" else signal.SIGINT)
        process.wait(60)
