"""The FastAPI integration: a lifespan, a sender dependency and health check routes."""

from typing import Annotated, Any

from celery import Celery

from celeriac.errors import IntegrationError
from celeriac.integrations.asgi import (
    Answer,
    HealthChecks,
    Sender,
    SentTaskHandle,
    lifespan,
    sender_from_scope,
)
from celeriac.origin import install_command

try:
    from fastapi import APIRouter, Depends
    from fastapi.requests import HTTPConnection
    from fastapi.responses import JSONResponse
except ModuleNotFoundError as error:
    raise IntegrationError(
        "WEB-032",
        f"the FastAPI integration needs a package that is not installed: {error.name}.",
        fix=install_command("fastapi"),
    ) from error

__all__ = ["Sender", "SendsTasks", "SentTaskHandle", "get_sender", "health_router", "lifespan"]


def get_sender(connection: HTTPConnection) -> Sender:
    """Return the application's `Sender`. Use it as a dependency of HTTP or WebSocket routes.

    Raises:
        IntegrationError: If the application does not use Celeriac's `lifespan`.
    """
    return sender_from_scope(connection.scope)


#: Annotate a route parameter with this type to receive the application's sender.
SendsTasks = Annotated[Sender, Depends(get_sender)]


def health_router(celery: Celery, prefix: str = "/health", **options: Any) -> APIRouter:
    """Return a router for `/health/live`, `/health/ready` and `/health/celery`.

    Args:
        celery: The Celery app to check.
        prefix: The path prefix of the routes.
        **options: Arguments for `APIRouter`, such as `tags` or `dependencies`.
    """
    router = APIRouter(prefix=prefix, **options)
    checks = HealthChecks(celery)

    # FastAPI derives operation ids from the route names, so they must not change.
    @router.get("/live", name="live")
    async def liveness_endpoint() -> JSONResponse:
        return _health_result_to_json_response(await checks.check_liveness())

    @router.get("/ready", name="ready")
    async def readiness_endpoint() -> JSONResponse:
        return _health_result_to_json_response(await checks.check_broker_readiness())

    @router.get("/celery", name="celery_")
    async def worker_health_endpoint() -> JSONResponse:
        return _health_result_to_json_response(await checks.check_workers())

    return router


def _health_result_to_json_response(answer: Answer) -> JSONResponse:
    status, document = answer
    return JSONResponse(document, status, headers={"Cache-Control": "no-store"})
