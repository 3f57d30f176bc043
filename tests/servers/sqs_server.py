"""A stand-in for Amazon SQS: moto's server on a free loopback port.

It implements visibility timeouts, delays, long polls and receive counts. It does not reproduce SQS's speed, its
permissions, or short polls that miss messages.
"""

from __future__ import annotations

import subprocess
import sys
import time
import urllib.error
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from servers import janitor
from servers.redis_server import free_port

STARTS_WITHIN_S = 60.0
REGION = "eu-west-1"


@dataclass(frozen=True)
class SqsServer:
    """A running server, which accepts any credentials."""

    port: int

    @property
    def url(self) -> str:
        return self.url_at(self.port)

    def url_at(self, port: int) -> str:
        """Return the broker URL for reaching the server through a proxy on another port."""
        return f"sqs://key:secret@127.0.0.1:{port}"

    def client(self) -> Any:
        """Return a boto3 client for inspecting the queues directly."""
        import boto3

        return boto3.client(
            "sqs",
            endpoint_url=f"http://127.0.0.1:{self.port}",
            region_name=REGION,
            aws_access_key_id="key",
            aws_secret_access_key="secret",
        )


@contextmanager
def running_sqs(folder: Path) -> Iterator[SqsServer]:
    """Run the server until the block ends, with its log in `folder`.

    Raises:
        TimeoutError: If it does not respond. The message includes its log.
    """
    port = free_port()
    log = folder / "sqs.log"
    with log.open("wb") as out:
        process = subprocess.Popen(
            [sys.executable, "-m", "moto.server", "-H", "127.0.0.1", "-p", str(port)],
            stdin=subprocess.DEVNULL,
            stdout=out,
            stderr=subprocess.STDOUT,
            start_new_session=True,
        )
    janitor.register_process(process.pid)
    try:
        _wait_until_it_answers(port, process, log)
        yield SqsServer(port)
    finally:
        process.kill()
        process.wait()


def _wait_until_it_answers(port: int, process: subprocess.Popen[bytes], log: Path) -> None:
    deadline = time.monotonic() + STARTS_WITHIN_S
    while True:
        try:
            urllib.request.urlopen(f"http://127.0.0.1:{port}/moto-api/", timeout=5).close()
        except (urllib.error.URLError, OSError):
            if process.poll() is not None or time.monotonic() > deadline:
                raise TimeoutError(f"moto on port {port} does not answer: {log.read_text()}") from None
            time.sleep(0.05)
        else:
            return
