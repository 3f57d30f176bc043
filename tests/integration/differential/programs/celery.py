"""The site's app. It is adopted as in "Try one queue first" of docs/adopt.md."""

import os

from celery import Celery

os.environ.setdefault("DJANGO_SETTINGS_MODULE", "programs.settings")

app = Celery("shop")
app.config_from_object("django.conf:settings", namespace="CELERY")

if os.environ.get("CELERIAC_PLAN"):
    import celeriac

    celeriac.adopt(app)
