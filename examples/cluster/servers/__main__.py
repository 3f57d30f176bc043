"""Run a Redis Cluster and the suppliers for as long as a command runs: python -m servers COMMAND..."""

import os
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

from catalogue.rows import folder

from servers import cluster, suppliers

# Commands in other terminals source this file to find the servers.
ADDRESSES = Path("servers.env")


def main(command: list[str]) -> int:
    """Start the servers, run the command with their addresses, and return its exit code."""
    with (
        tempfile.TemporaryDirectory(prefix="catalogue-") as temporary,
        cluster.running(Path(temporary)) as ports,
        suppliers.running(folder(".")) as address,
    ):
        hosts = ";".join(f"127.0.0.1:{port}" for port in ports)
        told = {"BROKER_URL": f"redis+cluster://{hosts}/catalogue", "SUPPLIERS_URL": address}
        ADDRESSES.write_text("".join(f"export {name}='{value}'\n" for name, value in told.items()))
        child = subprocess.Popen(command, env={**os.environ, **told})
        signal.signal(signal.SIGINT, lambda *_: None)  # the terminal also sends SIGINT to the child
        signal.signal(signal.SIGTERM, lambda *_: child.terminate())
        try:
            return child.wait()
        finally:
            ADDRESSES.unlink()


sys.exit(main(sys.argv[1:] or ["sh"]))
