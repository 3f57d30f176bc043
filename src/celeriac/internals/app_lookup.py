"""Finding the app that a `celery -A` value names."""

from typing import Any

from celery.app import utils
from celery.utils.imports import import_from_cwd


def find_app(path: str) -> Any:
    """Find an app as Celery does, but raise the `ImportError` of `proj.celery`, which Celery hides for `proj`."""
    failures: list[ImportError] = []

    def import_and_keep_failure(module: str, **options: Any) -> Any:
        try:
            return import_from_cwd(module, **options)
        except ImportError as error:
            if module == f"{path}.celery" and error.name != module:
                failures.append(error)
            raise

    try:
        return utils.find_app(path, imp=import_and_keep_failure)
    except AttributeError:
        if not failures:
            raise
    raise failures[0]
