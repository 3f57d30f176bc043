import tempfile
from pathlib import Path

from django.test import TestCase

import celeriac


class RecipeTest(TestCase):
    """Controls the clock, and gives each test stand-ins of its own."""

    celeriac_mode = "manual"

    def setUp(self):
        folder = self.enterContext(tempfile.TemporaryDirectory())
        self.enterContext(self.settings(PROVIDERS_ROOT=Path(folder)))
        self.operator = celeriac.Operator(self.celeriac.app)
