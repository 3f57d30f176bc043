"""The pages of the site."""

from collections.abc import Iterable
from pathlib import Path

from django.conf import settings
from django.contrib import messages
from django.core.cache import cache
from django.http import HttpRequest, HttpResponse
from django.shortcuts import get_object_or_404, redirect, render
from django.views.decorators.http import require_POST

from apps.main import analytics, backups
from apps.main.forms import ContactForm
from apps.main.middleware import visitor_of
from apps.main.models import HealthReport, Project, UserAction
from apps.main.tasks import process_user_action, send_notification


def home(request: HttpRequest) -> HttpResponse:
    """List the projects."""
    return render(request, "main/home.html", {"projects": Project.objects.all()})


def project(request: HttpRequest, slug: str) -> HttpResponse:
    """Show one project."""
    shown = get_object_or_404(Project, slug=slug)
    return render(request, "main/project.html", {"project": shown, "is_liked": _is_liked(request, shown)})


@require_POST
def like(request: HttpRequest, slug: str) -> HttpResponse:
    """Toggle a visitor's like. A task updates the count."""
    liked = get_object_or_404(Project, slug=slug)
    kind = UserAction.Kind.UNLIKE if _is_liked(request, liked) else UserAction.Kind.LIKE
    action = UserAction.objects.create(kind=kind, visitor=visitor_of(request), project=liked)
    process_user_action.delay_on_commit(action.pk)
    messages.success(request, "Thank you!" if kind == UserAction.Kind.LIKE else "Taken back.")
    return redirect(liked)


def contact(request: HttpRequest) -> HttpResponse:
    """Show the contact form and save its message. A task sends the emails."""
    form = ContactForm(request.POST or None)
    if request.method == "POST" and form.is_valid():
        message = form.save()
        send_notification.delay_on_commit(message.pk, ip_address=request.META["REMOTE_ADDR"])
        messages.success(request, "Your message has arrived. Check your email.")
        return redirect("contact")
    return render(request, "main/contact.html", {"form": form})


def status(request: HttpRequest) -> HttpResponse:
    """Show the tasks' output: health, today's totals, reports and backups."""
    found = {
        "health": HealthReport.objects.first(),
        "today": cache.get(analytics.TODAY),
        "reports": _names(settings.REPORTS_DIR.glob("*.html")),
        "backups": _names(backups.kept()),
    }
    return render(request, "main/status.html", found)


def _is_liked(request: HttpRequest, shown: Project) -> bool:
    said = (
        UserAction.objects.filter(project=shown, visitor=visitor_of(request)).order_by("done_at", "pk").last()
    )
    return said is not None and said.kind == UserAction.Kind.LIKE


def _names(paths: Iterable[Path]) -> list[str]:
    return sorted((path.name for path in paths), reverse=True)[:7]
