"""`celeriac-probe`, and `python -m celeriac_probe`: the same as `celeriac probe`."""

import sys

from celeriac_probe.probe import run


def main() -> int:
    """Run the probe with this process's arguments."""
    return run(sys.argv[1:])


if __name__ == "__main__":
    sys.exit(main())
