"""The publisher's app. It registers, sends, chains and schedules all tasks, but runs none."""

import os

import celeriac
from celery import Celery

from showcase import PLAN, SETTINGS

os.environ.setdefault("DJANGO_SETTINGS_MODULE", SETTINGS)

app = celeriac.adopt(Celery("publisher", include=["gallery.heavy", "gallery.light"]), PLAN)
