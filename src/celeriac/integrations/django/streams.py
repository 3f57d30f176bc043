"""A task's stream as a Django response."""

from celery import Celery
from django.core.handlers.asgi import ASGIRequest
from django.http import HttpRequest, StreamingHttpResponse

from celeriac.integrations.django.project import project_app
from celeriac.integrations.sse import HEADERS, EventStream


def stream_response(
    request: HttpRequest, task_id: str, *, app: Celery | None = None
) -> StreamingHttpResponse:
    """Return a task's stream as Server-Sent Events. The view must first check that the user may see this task.

    Args:
        request: Its `Last-Event-ID` header, or else the query parameter `last_event_id`, specifies where to continue.
        task_id: The id of the task.
        app: Defaults to the project's app.
    """
    last_event_id, query = request.headers.get("Last-Event-ID", ""), request.META.get("QUERY_STRING", "")
    stream = EventStream(task_id, last_event_id, app or project_app(), query)
    # Django reads the other kind of iterator to its end before it responds.
    body = stream.achunks() if isinstance(request, ASGIRequest) else stream.chunks()
    # With an encoding, GZipMiddleware does not hold the events back.
    return StreamingHttpResponse(
        body, status=stream.status, headers={**HEADERS, "content-encoding": "identity"}
    )
