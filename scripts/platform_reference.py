"""Write the hosting platforms' deadlines into docs/how-to/deploy.md. With --check, fail if they are not current."""

import sys
from pathlib import Path

from generated_table import update_table

from celeriac.plan.rules.platforms import PLATFORMS, Platform

PAGE = Path(__file__).resolve().parents[1] / "docs/how-to/deploy.md"
_COLUMNS = ("Platform", "Recognized by", "Default deadline", "Maximum", "Setting")


def _cells(platform: Platform) -> tuple[str, ...]:
    variable = f"{platform.variable}={platform.value}" if platform.value else platform.variable
    maximum = f"{platform.maximum_s} s" if platform.maximum_s else "Unknown"
    setting = f"`{platform.setting}`" if platform.setting else "None"
    return (platform.name, f"`{variable}`", f"{platform.default_s} s", maximum, setting)


if __name__ == "__main__":
    sys.exit(update_table(PAGE, "plan/rules/platforms.py", _COLUMNS, map(_cells, PLATFORMS), sys.argv[1:]))
