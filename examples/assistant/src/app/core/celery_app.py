"""The Celery application, made from the plan."""

from celery import Celery

from celeriac import create_app


def create_celery_app() -> Celery:
    """Create an application from the nearest celeriac.toml."""
    return create_app()


celery_app = create_celery_app()
