"""Runs a command with the operator's own servers in its environment."""

import os
import sys

from celeriac_probe.own_servers import use_own_servers

if __name__ == "__main__":
    use_own_servers()
    os.execvp(sys.argv[1], sys.argv[1:])  # noqa: S606 - the plan's own command
