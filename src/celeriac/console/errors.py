"""Error responses: JSON for API clients, and plain text for requests that are denied access."""

from http import HTTPStatus
from typing import Any

from starlette.datastructures import Headers
from starlette.responses import JSONResponse, PlainTextResponse, Response

from celeriac.control.actions.submissions import OUTAGES
from celeriac.errors import (
    CeleriacError,
    ConsoleError,
    NotAllowed,
)


def not_found_error(subject: str, page: str) -> ConsoleError:
    """Return the error for a URL whose page or item does not exist. `page` is where the user should go instead."""
    return ConsoleError(
        "CONSOLE-012", f"{subject} does not exist.", fix=f"go to the {page}", is_not_found=True
    )


def wants_json(headers: Headers) -> bool:
    """Return whether the client asks for JSON instead of HTML."""
    accepted = headers.get("accept", "")
    return "application/json" in accepted and "text/html" not in accepted


def has_json_body(headers: Headers) -> bool:
    """Return whether the request body is JSON, which an HTML form cannot send."""
    return headers.get("content-type", "").partition(";")[0].strip().lower() == "application/json"


def is_api_client(headers: Headers) -> bool:
    """Return whether the response should be JSON."""
    return wants_json(headers) or has_json_body(headers)


def error_as_json(error: CeleriacError) -> dict[str, Any]:
    """Return the JSON form of an error."""
    return {"error": {name: getattr(error, name) for name in ("code", "message", "at", "known", "fix")}}


def http_status_for_error(error: CeleriacError) -> int:
    """Return the HTTP status for an error."""
    if isinstance(error, NotAllowed):
        return HTTPStatus.FORBIDDEN
    if error.is_not_found:
        return HTTPStatus.NOT_FOUND
    if isinstance(error, OUTAGES):
        return HTTPStatus.SERVICE_UNAVAILABLE
    return HTTPStatus.BAD_REQUEST


def plain_error_response(headers: Headers, error: CeleriacError, status: int) -> Response:
    """Return an error response that contains no part of the console's layout."""
    if is_api_client(headers):
        return JSONResponse(error_as_json(error), status)
    return PlainTextResponse(f"{error}\n", status)
