"""A real Prometheus on a free loopback port, which scrapes one target."""

import json
import shutil
import subprocess
import time
import urllib.error
import urllib.parse
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from servers.redis_server import free_port

STARTS_WITHIN_S = 60.0

CONFIG = """\
global:
  scrape_interval: 1s
  scrape_timeout: 1s
scrape_configs:
  - job_name: celeriac
    static_configs:
      - targets: ["{target}"]
"""
BASIC_AUTH = """\
    basic_auth: {{ username: "{user}", password: "{password}" }}
"""


@dataclass(frozen=True)
class PrometheusServer:
    """A running server that scrapes one target once a second."""

    port: int

    def query(self, promql: str) -> list[tuple[dict[str, str], float]]:
        """Run an instant query, and return the labels and value of each series."""
        query = urllib.parse.urlencode({"query": promql})
        with urllib.request.urlopen(
            f"http://127.0.0.1:{self.port}/api/v1/query?{query}", timeout=60
        ) as answer:
            content = json.load(answer)
        return [(each["metric"], float(each["value"][1])) for each in content["data"]["result"]]

    def rules(self) -> list[dict[str, Any]]:
        """Return each loaded rule with its name, type, health and last error."""
        with urllib.request.urlopen(f"http://127.0.0.1:{self.port}/api/v1/rules", timeout=60) as answer:
            content = json.load(answer)
        return [rule for group in content["data"]["groups"] for rule in group["rules"]]

    def value(self, promql: str) -> float | None:
        """Run a query for a single series and return its value, or None if there is no data yet."""
        found = self.query(promql)
        return found[0][1] if found else None


@contextmanager
def running_prometheus(
    folder: Path, target: str, auth: str = "", config_text: str = ""
) -> Iterator[PrometheusServer]:
    """Run Prometheus in `folder` until the block ends, scraping `target` (host:port).

    `auth` is the "user:password" for the target. `config_text` replaces the whole configuration, and its paths are
    relative to `folder`.

    Raises:
        FileNotFoundError: If it is not installed.
        TimeoutError: If it does not respond. The message includes its log.
    """
    program = shutil.which("prometheus")
    if program is None:
        raise FileNotFoundError("prometheus is not installed: run scripts/install-servers")
    folder.mkdir(parents=True, exist_ok=True)
    port, log = free_port(), folder / "prometheus.log"
    config = folder / "prometheus.yml"
    user, _, password = auth.partition(":")
    text = CONFIG.format(target=target)
    scrape = text + BASIC_AUTH.format(user=user, password=password) if auth else text
    config.write_text(config_text or scrape)
    command = [program, f"--config.file={config}", f"--storage.tsdb.path={folder / 'data'}"]
    with log.open("wb") as out:
        process = subprocess.Popen(
            [*command, f"--web.listen-address=127.0.0.1:{port}"],
            cwd=folder,
            stdin=subprocess.DEVNULL,
            stdout=out,
            stderr=subprocess.STDOUT,
            start_new_session=True,
        )
    try:
        _wait_until_ready(port, process, log)
        yield PrometheusServer(port)
    finally:
        process.kill()
        process.wait()


def _wait_until_ready(port: int, process: subprocess.Popen[bytes], log: Path) -> None:
    deadline = time.monotonic() + STARTS_WITHIN_S
    while True:
        try:
            with urllib.request.urlopen(f"http://127.0.0.1:{port}/-/ready", timeout=1) as answer:
                if answer.status == 200:
                    return
        except urllib.error.URLError, ConnectionError, TimeoutError:
            pass
        if process.poll() is not None or time.monotonic() > deadline:
            raise TimeoutError(
                f"prometheus on port {port} does not answer: {log.read_text(errors='replace')}"
            )
        time.sleep(0.05)
