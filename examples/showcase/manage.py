"""Django's command-line utility."""

import os
import sys
from pathlib import Path

from celeriac_probe import dotenv
from django.core.management import execute_from_command_line

from showcase import SETTINGS

if __name__ == "__main__":
    settings = Path(__file__).with_name(".env")
    if settings.exists():
        os.environ |= dotenv.read(settings, os.environ) | os.environ  # existing variables win
    os.environ.setdefault("DJANGO_SETTINGS_MODULE", SETTINGS)
    execute_from_command_line(sys.argv)
