"""The chain that passes a heavy task's result to a light task."""

from celery import chain
from celery.canvas import Signature


def picture(detail: int = 5, scene: str = "whole") -> Signature:
    """Return the chain that renders and publishes a picture. Call `.delay()` to send it."""
    # Import lazily: Django's checks import the views in every worker, and each worker must register only
    # its own tasks.
    from gallery.heavy import heavy_task  # noqa: PLC0415
    from gallery.light import light_task  # noqa: PLC0415

    return chain(heavy_task.s(detail, scene), light_task.s())
