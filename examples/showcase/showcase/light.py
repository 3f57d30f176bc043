"""The light workers' app, which registers only the light tasks."""

import os

import celeriac
from celery import Celery

from gallery.threads import OneThread
from showcase import PLAN, SETTINGS

os.environ.setdefault("DJANGO_SETTINGS_MODULE", SETTINGS)

app = celeriac.adopt(Celery("light", include=["gallery.light"]), PLAN)
celeriac.add_hooks(app, OneThread())
