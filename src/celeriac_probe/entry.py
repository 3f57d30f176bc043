"""The entry point of `celeriac`. It runs `celeriac probe` directly, and imports the full CLI for other commands."""

import os
import sys


def main() -> int | None:
    """Run `celeriac`."""
    if sys.argv[1:2] == ["probe"]:
        from celeriac_probe.probe import run  # noqa: PLC0415 - other commands do not need it

        return run(sys.argv[2:])
    if os.getpid() == 1:
        from celeriac_probe.reaper import continue_in_child  # noqa: PLC0415 - only containers need it

        continue_in_child()
    try:
        from celeriac.cli.main import main as command_line  # noqa: PLC0415 - importing it takes longer than a probe may
    except ImportError as error:
        if hasattr(error, "fix"):  # Celeriac's own error, which explains what to install.
            from celeriac.errors import CANNOT_START  # noqa: PLC0415

            print(error, file=sys.stderr)  # noqa: T201
            return CANNOT_START
        raise
    return command_line()
