"""`manage.py start_flower`: start only Flower, optionally on another port."""

import os
import sys
from argparse import ArgumentParser
from typing import Any

from django.core.management.base import BaseCommand


class Command(BaseCommand):
    help = "Run Flower with the plan's settings."

    def add_arguments(self, parser: ArgumentParser) -> None:
        parser.add_argument("--port", type=int, help="instead of the plan's")

    def handle(self, *, port: int | None, **_: Any) -> None:
        """Replace this process with Flower, so that it receives signals and sets the exit code."""
        elsewhere = [] if port is None else ["--address", f"127.0.0.1:{port}"]
        sys.stdout.flush()
        os.execv(sys.executable, [sys.executable, sys.argv[0], "celeriac", "flower", *elsewhere])
