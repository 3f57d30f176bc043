"""Models that let the Django admin list Celeriac's records and assign permissions for them.

Dead letters and task runs are stored in Celeriac's own database and read through `celeriac.control`. Only the
outbox has a table in Django's database.
"""

from typing import Any

from django.db import models
from django.utils.functional import cached_property
from django.utils.text import Truncator

#: The maximum length of a task name in a heading.
_NAME_CHARS_MAX = 80


class _EmptyQuerySetManager(models.Manager):
    """Returns empty querysets, so that commands such as `dumpdata` do not query a nonexistent table."""

    def get_queryset(self) -> Any:
        return super().get_queryset().none()


class Letter(models.Model):
    """A dead letter, as the admin lists it. Permissions: view_letter, replay_letter, discard_letter."""

    id = models.CharField("letter", max_length=64, primary_key=True)
    died_at = models.DateTimeField("died")
    state = models.CharField(max_length=16)
    reason = models.CharField(max_length=64)
    task = models.CharField(max_length=512)
    queue = models.CharField(max_length=512)
    attempts = models.IntegerField("runs")

    objects = _EmptyQuerySetManager()

    class Meta:
        managed = False
        default_permissions = ("view",)
        permissions = (
            ("replay_letter", "Can replay dead letters"),
            ("discard_letter", "Can discard dead letters"),
        )
        verbose_name = "dead letter"

    def __str__(self) -> str:
        return (
            f"{Truncator(self.task or 'a message that names no task').chars(_NAME_CHARS_MAX)} [{self.id[:8]}]"
        )

    @cached_property
    def letter(self) -> Any:
        """The stored dead letter, as far as the user may see it."""
        return self.privacy.visible(self.stored, self.stored)


class Run(models.Model):
    """A task run, as the admin lists it. Permission: view_run."""

    id = models.CharField("task id", max_length=512, primary_key=True)
    seen_at = models.DateTimeField("last seen")
    state = models.CharField(max_length=16)
    task = models.CharField(max_length=512)
    queue = models.CharField(max_length=512)
    attempts = models.IntegerField()

    objects = _EmptyQuerySetManager()
    is_revealed = False

    class Meta:
        managed = False
        default_permissions = ("view",)
        verbose_name = "task run"

    def __str__(self) -> str:
        return f"{Truncator(self.task or 'a task').chars(_NAME_CHARS_MAX)} [{self.id[:36]}]"

    @cached_property
    def seen(self) -> Any:
        """The recorded run, as far as the user may see it."""
        return self.privacy.visible(
            self.stored, self.stored.run.description.task, is_revealed=self.is_revealed
        )


class OutboxRow(models.Model):
    """An unsent task that `celeriac.outbox()` has stored. `celeriac.publish.outbox` reads these rows."""

    id = models.BigAutoField(primary_key=True)
    written_at = models.FloatField()
    task = models.TextField(null=True)
    task_id = models.TextField(null=True)
    trouble = models.TextField(null=True)
    payload = models.BinaryField()

    class Meta:
        db_table = "celeriac_outbox"
        default_permissions = ()

    def __str__(self) -> str:
        return f"{self.task} [{self.task_id}]"
