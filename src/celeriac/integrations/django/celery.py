"""The Celery app for `celeriac` and `celery -A` in a Django project that has no celery.py of its own."""

import django
from django.apps import apps

from celeriac.integrations.django.project import project_app

if not apps.ready:
    django.setup()

app = project_app()
