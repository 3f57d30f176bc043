"""I/O-bound tasks, which are retried until they succeed."""

import json
from hashlib import sha256
from urllib.request import Request, urlopen

import celeriac
from celeriac import LightTask
from django.conf import settings
from django.db.models import QuerySet
from django.utils import timezone

from gallery.files import read, write_whole
from gallery.models import Picture

FEED = "feed.json"
NEWEST_IN_FEED = 50
ANSWERS_WITHIN_S = 10


@celeriac.task(base=LightTask)
def light_task(picture: int | None = None) -> int:
    """Publish one picture, or all rendered pictures by default: notify the subscriber and rewrite the feed.

    Published pictures are skipped, so the task is safe to run twice. The subscriber may receive a duplicate
    notification.

    Returns:
        The number of pictures published.

    Raises:
        OSError: If the subscriber cannot be notified.
    """
    waiting = Picture.objects.filter(published_at=None).exclude(rendered_at=None).select_related("scene")
    if picture is not None:
        waiting = waiting.filter(pk=picture)
    published = [_publish(each) for each in waiting]
    feed = {
        "version": "https://jsonfeed.org/version/1.1",
        "title": "Mandelbrot",
        "items": [_item(each) for each in _newest()],
    }
    write_whole(FEED, json.dumps(feed, indent=1).encode())
    return len(published)


@celeriac.task(base=LightTask)
def tell_subscriber(url: str) -> int:
    """Send the newest pictures to a new subscriber and return their count.

    Raises:
        OSError: If the subscriber cannot be notified.
    """
    newest = list(_newest())
    _tell(url, [_item(each) for each in newest])
    return len(newest)


def _newest() -> QuerySet[Picture]:
    return Picture.objects.exclude(published_at=None).select_related("scene")[:NEWEST_IN_FEED]


def _tell(url: str, what: object) -> None:
    request = Request(url, json.dumps(what).encode(), {"Content-Type": "application/json"})
    with urlopen(request, timeout=ANSWERS_WITHIN_S) as answer:
        answer.read()


def _publish(picture: Picture) -> Picture:
    picture.sha256 = sha256(read(picture.path)).hexdigest()
    if settings.SUBSCRIBER_URL:
        _tell(settings.SUBSCRIBER_URL, _item(picture))
    picture.published_at = timezone.now()
    picture.save(update_fields=["published_at", "sha256"])
    return picture


def _item(picture: Picture) -> dict[str, str]:
    return {
        "id": picture.task_id,
        "title": str(picture),
        "image": f"{settings.MEDIA_URL}{picture.path}",
        "sha256": picture.sha256,
    }
