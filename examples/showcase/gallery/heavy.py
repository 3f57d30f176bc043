"""CPU-bound tasks. Each process runs one at a time."""

import celeriac
from celeriac import HeavyTask
from django.utils import timezone

from gallery.files import write_whole
from gallery.mandelbrot import View, check_detail, render
from gallery.models import Picture, Scene


@celeriac.task(base=HeavyTask, bind=True)
def heavy_task(self: HeavyTask, detail: int, scene: str = "whole") -> int:
    """Render a picture and return its ID.

    `detail` is between 1 and 40, and the work grows with its square. The file and the row are keyed by the
    task ID, so a second run produces the same picture.

    Raises:
        Scene.DoesNotExist: If the scene is unknown.
        ValueError: If `detail` is out of range.
    """
    shown = Scene.objects.get(name=scene)
    check_detail(detail)
    kept, _ = Picture.objects.update_or_create(
        task_id=self.request.id, defaults={"scene": shown, "detail": detail, "begun_at": timezone.now()}
    )
    # Use the task ID as the random seed, so that a second run produces the same picture.
    write_whole(kept.path, render(View(shown.x, shown.y, shown.width), detail, seed=kept.task_id))
    kept.rendered_at = timezone.now()
    kept.save(update_fields=["rendered_at"])
    return int(kept.pk)
