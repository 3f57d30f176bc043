"""The name of the release that a process runs."""

import hashlib
import os
import sys
from contextlib import suppress
from pathlib import Path
from weakref import WeakKeyDictionary

from celery import Celery

RELEASE_VARIABLE = "CELERIAC_RELEASE"
_MAX_CHARS = 64
#: A deploy may replace the files of a running worker, so they are read only once.
_names: WeakKeyDictionary[Celery, str] = WeakKeyDictionary()


def release_name(app: Celery) -> str:
    """Return `CELERIAC_RELEASE`, or else a digest of the modules that define the app's tasks."""
    if app not in _names:
        _names[app] = os.environ.get(RELEASE_VARIABLE, "")[:_MAX_CHARS] or _digest_task_modules(app)
    return _names[app]


def _digest_task_modules(app: Celery) -> str:
    digest = hashlib.sha256()
    for module in sorted({str(task.__module__) for task in list(app.tasks.values())}):
        if file := getattr(sys.modules.get(module), "__file__", None):
            with suppress(OSError):
                digest.update(Path(file).read_bytes())
    return digest.hexdigest()[:8]
