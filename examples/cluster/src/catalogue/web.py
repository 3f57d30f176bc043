"""The web application, which serves the catalogue, the review list and /health/celery.

uvicorn catalogue.web:app
"""

import json

from sqlalchemy import select
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import JSONResponse
from starlette.routing import Mount, Route

from catalogue.celery_app_factory import app as celery_app
from catalogue.rows import folder, reviews, rows
from celeriac.integrations.asgi import health_check_app


def catalogue(_: Request) -> JSONResponse:
    """Return the parts and their prices."""
    made = folder(".") / "catalogue.json"
    return JSONResponse(json.loads(made.read_text()) if made.exists() else {"lists": 0, "parts": {}})


def review(_: Request) -> JSONResponse:
    """Return the permanently failed tasks, newest first."""
    with rows() as connection:
        found = connection.execute(select(reviews).order_by(reviews.c.noted_at.desc())).mappings()
        return JSONResponse([dict(each) for each in found])


app = Starlette(
    routes=[Route("/", catalogue), Route("/review", review), Mount("/health", health_check_app(celery_app))]
)
