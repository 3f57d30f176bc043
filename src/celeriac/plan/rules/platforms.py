"""Detection of stores that a hosting platform would erase."""

from __future__ import annotations

import os
import tempfile
from pathlib import Path

from celeriac.plan.model import Plan
from celeriac.plan.report import ProblemReport
from celeriac.plan.stores import stores_of

#: Platforms that replace a process's disk at each deployment, by a variable that they set for it.
_PLATFORMS = {
    "DYNO": "Heroku",
    "RENDER_SERVICE_ID": "Render",
    "RAILWAY_SERVICE_ID": "Railway",
    "FLY_APP_NAME": "Fly.io",
    "ECS_CONTAINER_METADATA_URI_V4": "Amazon ECS",
    "K_SERVICE": "Cloud Run",
    "CLOUD_RUN_JOB": "Cloud Run",
    "CLOUD_RUN_WORKER_POOL": "Cloud Run",
    "CONTAINER_APP_NAME": "Azure Container Apps",
}


def warn_of_stores_on_erased_disk(plan: Plan, report: ProblemReport) -> None:
    """Warn about each store that is a file, if this process runs on such a platform and the file is on no volume."""
    variable = next((name for name in _PLATFORMS if os.environ.get(name)), None)
    if variable is None:
        return
    for store in stores_of(plan):
        if store.folder is None or _is_on_volume(plan.folder / store.folder, plan.folder):
            continue
        remedy = (
            f"set {store.key} to a server, such as {store.example}"
            if store.scope == "server"
            else f"move {store.key} to a persistent volume"
        )
        report.add(
            store.path,
            "PLAN-347",
            f"the {store.title} is on a disk that {_PLATFORMS[variable]} erases ({variable} is set), "
            f"so its {store.content} will be lost at the next deployment.",
            fix=f'{remedy}; see "Heroku and similar platforms" in the manual',
            severity="warning",
        )


def _is_on_volume(folder: Path, project: Path) -> bool:
    """Return whether a directory is on a file system other than those that come with the container."""
    return _device_of(folder) not in map(_device_of, (project, Path("/"), Path(tempfile.gettempdir())))


def _device_of(folder: Path) -> int:
    folder = folder.absolute()
    return next(path.stat().st_dev for path in (folder, *folder.parents) if os.access(path, os.F_OK))
