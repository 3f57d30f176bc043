"""The site's models."""

from django.db import models
from django.urls import reverse


class Project(models.Model):
    """A project in the portfolio."""

    slug = models.SlugField(unique=True)
    title = models.CharField(max_length=100)
    summary = models.CharField(max_length=200)
    body = models.TextField()
    year = models.PositiveSmallIntegerField()
    likes = models.PositiveIntegerField(default=0, editable=False)

    class Meta:
        ordering = ("-year", "title")

    def __str__(self) -> str:
        return self.title

    def get_absolute_url(self) -> str:
        return reverse("project", args=[self.slug])


class ContactMessage(models.Model):
    """A message from the contact form."""

    name = models.CharField(max_length=100)
    email = models.EmailField()
    text = models.TextField(max_length=5000)
    written_at = models.DateTimeField(auto_now_add=True)

    class Meta:
        ordering = ("-written_at",)

    def __str__(self) -> str:
        return f"{self.name}, {self.written_at:%Y-%m-%d %H:%M}"


class Notification(models.Model):
    """A notification about a message on one channel. `sent_at` is None until it is sent."""

    message = models.ForeignKey(ContactMessage, models.CASCADE, related_name="notifications")
    channel = models.CharField(max_length=20)
    sent_at = models.DateTimeField(null=True, blank=True)

    class Meta:
        constraints = (models.UniqueConstraint(fields=("message", "channel"), name="once_per_channel"),)

    def __str__(self) -> str:
        return f"{self.channel}: {self.message}"


class UserAction(models.Model):
    """A visitor's like or unlike."""

    class Kind(models.TextChoices):
        LIKE = "like"
        UNLIKE = "unlike"

    kind = models.CharField(max_length=20, choices=Kind)
    visitor = models.CharField(max_length=64)
    project = models.ForeignKey(Project, models.CASCADE)
    done_at = models.DateTimeField(auto_now_add=True)
    processed_at = models.DateTimeField(null=True, blank=True)

    def __str__(self) -> str:
        return f"{self.kind} by {self.visitor}"


class PageView(models.Model):
    """A single view of a page."""

    path = models.CharField(max_length=200)
    visitor = models.CharField(max_length=64)
    seen_at = models.DateTimeField(auto_now_add=True, db_index=True)
    took_ms = models.FloatField()

    def __str__(self) -> str:
        return f"{self.path} at {self.seen_at:%Y-%m-%d %H:%M:%S}"


class DailyPage(models.Model):
    """A page's view statistics for one UTC day."""

    day = models.DateField()
    path = models.CharField(max_length=200)
    views = models.PositiveIntegerField()
    visitors = models.PositiveIntegerField()
    mean_ms = models.FloatField()

    class Meta:
        ordering = ("-day", "-views", "path")
        constraints = (models.UniqueConstraint(fields=("day", "path"), name="once_per_day"),)

    def __str__(self) -> str:
        return f"{self.day} {self.path}: {self.views}"


class HealthReport(models.Model):
    """The result of a health check: "ok" or an error message for each component."""

    checked_at = models.DateTimeField(auto_now_add=True, db_index=True)
    is_healthy = models.BooleanField()
    parts = models.JSONField()

    class Meta:
        ordering = ("-checked_at",)

    def __str__(self) -> str:
        return f"{self.checked_at:%Y-%m-%d %H:%M:%S}: {'healthy' if self.is_healthy else 'unhealthy'}"
