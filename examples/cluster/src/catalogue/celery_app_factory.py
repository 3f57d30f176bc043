"""The Celery app, for Celeriac and for `celery -A catalogue.celery_app_factory`."""

import structlog
from celery import Celery

from celeriac import create_app


def create_celery_app() -> Celery:
    """Set up structured logging, and create an app from the nearest celeriac.toml."""
    # The plan's [logs] table formats the records. In JSON, an event's values appear under "extra".
    structlog.configure(
        processors=[structlog.stdlib.filter_by_level, structlog.stdlib.render_to_log_kwargs],
        logger_factory=structlog.stdlib.LoggerFactory(),
        wrapper_class=structlog.stdlib.BoundLogger,
    )
    return create_app()


app = create_celery_app()
