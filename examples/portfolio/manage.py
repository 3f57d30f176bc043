#!/usr/bin/env python
"""Django's command-line utility. `manage.py celeriac …` runs Celeriac commands."""

import os
import sys
from pathlib import Path

from celeriac_probe import dotenv
from django.core.management import execute_from_command_line

if __name__ == "__main__":
    env_file = Path(__file__).with_name(".env")
    if env_file.is_file():
        os.environ |= dotenv.read(env_file, os.environ) | os.environ  # variables that are already set win
    os.environ.setdefault("DJANGO_SETTINGS_MODULE", "portfolio_site.settings.base")
    execute_from_command_line(sys.argv)
