"""Start the users API and the workers, run the tour, and then stop them."""

import os
import subprocess
import sys

from demo.users_api import running_users_api


def main() -> int:
    """Run the tour and return its exit code."""
    python = (sys.executable, "-m")
    with running_users_api() as api:
        return subprocess.run(
            [*python, "celeriac", "up", "--", *python, "demo.tour"],
            env={**os.environ, "USERS_API_URL": api.url},
            check=False,
        ).returncode


if __name__ == "__main__":
    sys.exit(main())
