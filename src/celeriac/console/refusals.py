"""Errors as answers: JSON for programs, and text for strangers, who get no page of the console."""

from __future__ import annotations

from typing import Any

from starlette.datastructures import Headers
from starlette.responses import JSONResponse, PlainTextResponse, Response

from celeriac.errors import CeleriacError


def wants_json(headers: Headers) -> bool:
    """Return whether a request asks for JSON, as programs do."""
    accepted = headers.get("accept", "")
    return "application/json" in accepted and "text/html" not in accepted


def sends_json(headers: Headers) -> bool:
    """Return whether a request sends JSON, as only programs do."""
    return headers.get("content-type", "").partition(";")[0].strip().lower() == "application/json"


def is_program(headers: Headers) -> bool:
    """Return whether a program asks, and not somebody at a page."""
    return wants_json(headers) or sends_json(headers)


def document(error: CeleriacError) -> dict[str, Any]:
    """Return an error as programs get it."""
    told = {"code": error.code, "message": error.message, "at": error.at, "known": error.known}
    return {"error": {**told, "fix": error.fix}}


def refusal(headers: Headers, error: CeleriacError, status: int) -> Response:
    """Return the answer to a request that gets no page."""
    if is_program(headers):
        return JSONResponse(document(error), status)
    return PlainTextResponse(f"{error}\n", status)
