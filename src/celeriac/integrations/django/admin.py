"""Registers Celeriac's models with the Django admin, which discovers this module automatically."""

from django.contrib import admin

from celeriac.integrations.django.letter_admin import DeadLetterAdmin
from celeriac.integrations.django.models import Letter, Run
from celeriac.integrations.django.run_admin import TaskRunAdmin

admin.site.register(Letter, DeadLetterAdmin)
admin.site.register(Run, TaskRunAdmin)
