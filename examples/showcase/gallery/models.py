"""Models for scenes and their pictures."""

from typing import ClassVar

from django.db import models
from django.utils import timezone


class Scene(models.Model):
    """A region of the complex plane to render pictures from.

    `x` and `y` are its centre. A smaller `width` is a deeper zoom and takes longer to render.
    """

    name = models.SlugField(unique=True)
    x = models.FloatField()
    y = models.FloatField()
    width = models.FloatField(default=3.2)

    def __str__(self) -> str:
        return str(self.name)


class Picture(models.Model):
    """A picture, which is stored in `media/pictures/{task_id}.png`.

    `task_id` is the ID of the rendering task, so a task that runs twice produces one picture. The
    timestamps record its progress, and `sha256` is set when it is published.
    """

    task_id = models.CharField(max_length=64, unique=True)
    scene = models.ForeignKey(Scene, on_delete=models.PROTECT)
    detail = models.PositiveSmallIntegerField()
    ordered_at = models.DateTimeField(default=timezone.now)
    begun_at = models.DateTimeField(null=True, blank=True)
    rendered_at = models.DateTimeField(null=True, blank=True)
    published_at = models.DateTimeField(null=True, blank=True)
    sha256 = models.CharField(max_length=64, blank=True)

    class Meta:
        ordering: ClassVar = ["-ordered_at", "-pk"]

    def __str__(self) -> str:
        return f"{self.scene} at detail {self.detail}"

    @property
    def path(self) -> str:
        """The file's path relative to MEDIA_ROOT."""
        return f"pictures/{self.task_id}.png"

    @property
    def stage(self) -> str:
        """The current stage: "ordered", "rendering", "rendered" or "published"."""
        if self.published_at:
            return "published"
        return "rendered" if self.rendered_at else "rendering" if self.begun_at else "ordered"

    @property
    def times(self) -> dict[str, float]:
        """The seconds spent waiting for a worker, rendering, and waiting to be published."""
        moments = (self.ordered_at, self.begun_at, self.rendered_at, self.published_at)
        return {
            name: max((later - earlier).total_seconds(), 0.0)
            for name, earlier, later in zip(
                ("waited", "rendering", "publishing"), moments, moments[1:], strict=False
            )
            if earlier and later
        }
