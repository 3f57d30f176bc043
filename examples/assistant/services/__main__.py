"""Run the local services until Ctrl-C or SIGTERM, or until the given command exits.

python -m services [COMMAND...]
"""

import signal
import subprocess
import sys

from app.core.settings import settings

from services.running import running


def main(command: list[str]) -> int:
    """Run the services at their configured addresses and return the command's exit code."""
    where = settings()
    with running(where):
        if command:
            return accompany(command)
        for name, url in (
            ("model", where.model_url),
            ("search", where.search_url),
            ("langfuse", where.langfuse_host),
            ("mail", where.smtp_url),
        ):
            print(f"{name:10}{url}")
        print("services are ready", flush=True)
        signal.signal(signal.SIGTERM, signal.default_int_handler)
        try:
            signal.pause()
        except KeyboardInterrupt:
            return 0
    return 0


def accompany(command: list[str]) -> int:
    """Run a command until it exits, and let it handle Ctrl-C and SIGTERM."""
    child = subprocess.Popen(command)
    signal.signal(signal.SIGINT, lambda *_: None)  # the terminal also sends SIGINT to the child
    signal.signal(signal.SIGTERM, lambda *_: child.terminate())
    return child.wait()


try:
    sys.exit(main(sys.argv[1:]))
except OSError as error:
    sys.exit(f"services: {error.strerror or error}; are they already running? Set other addresses in .env")
