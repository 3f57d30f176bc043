"""The gallery page, with the newest pictures, their progress and a button that sends a chain."""

from datetime import timedelta

from django.http import HttpRequest, HttpResponse
from django.shortcuts import get_object_or_404, redirect, render
from django.utils import timezone
from django.views.decorators.http import require_POST

from gallery.chains import picture
from gallery.models import Picture, Scene

SHOWN = 12
# The detail of pictures requested with the button.
DETAIL = 5
# After a picture has waited this long, the page warns that no worker may be running.
_LONG = timedelta(seconds=10)


def wall(request: HttpRequest) -> HttpResponse:
    """Show the newest pictures. `?pictures` returns only the list, for refreshing an open page."""
    pictures = list(Picture.objects.select_related("scene")[:SHOWN])
    overdue = timezone.now() - _LONG
    shown = {
        "pictures": pictures,
        "moving": any(it.stage != "published" for it in pictures),
        "stuck": any(it.stage == "ordered" and it.ordered_at < overdue for it in pictures)
        and not any(it.stage == "rendering" for it in pictures),
    }
    if "pictures" in request.GET:
        return render(request, "gallery/pictures.html", shown)
    return render(request, "gallery/wall.html", {**shown, "scenes": Scene.objects.all()})


@require_POST
def render_one(request: HttpRequest) -> HttpResponse:
    """Send the chain that renders and publishes a picture."""
    scene = get_object_or_404(Scene, name=request.POST.get("scene", "whole"))
    task_id = picture(DETAIL, scene.name).delay().parent.id
    # Send first, so that no row is created if the broker rejects the task. The task may already have
    # created it.
    Picture.objects.get_or_create(task_id=task_id, defaults={"scene": scene, "detail": DETAIL})
    return redirect("wall")
