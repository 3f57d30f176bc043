"""Checks that no store of a plan is on a disk that disappears with its container."""

from __future__ import annotations

import posixpath
import re
from collections.abc import Iterable, Iterator
from pathlib import PurePosixPath
from typing import NamedTuple

from celeriac.deploy.env import env_variable_for_url_key
from celeriac.deploy.units import CONTAINER_FOLDER, writable_folders
from celeriac.errors import DeployError
from celeriac.plan import Plan
from celeriac.plan.brokers import is_host_local_store
from celeriac.system.private_files import STATE_FOLDER

#: The URL of an SQLite file or of a directory of results. Only SQLite puts a slash before a relative path.
_FILE_URL = re.compile(r"(?:[\w+-]*sqlite[\w+]*:///|file://(?:localhost)?)(?P<path>[^?]+)")
_SPOOL_FIX = (
    'write path = "spool/spool.db" in [sending.spool] and shared = { spool = "1GiB" } in [deploy], '
    "or remove the spool"
)


class _Store(NamedTuple):
    """A store that the plan configures. `fix` says how to move it to a server."""

    key: str
    content: str
    url: str
    fix: str


def require_storage_that_outlives_pods(plan: Plan) -> None:
    """Check that every store is a server, and that the spool is on a shared volume.

    Raises:
        DeployError: For a URL that only one host can use (DEPLOY-010), or a spool on a pod's disk (DEPLOY-013).
    """
    source = str(plan.source) if plan.source else None
    for store in _iter_stores(plan):
        # Celery's database backend puts "db+" before an SQLAlchemy URL.
        if is_host_local_store(store.url.removeprefix("db+")):
            raise DeployError(
                "DEPLOY-010",
                f"{store.key} stores {store.content} at {store.url}, which Kubernetes pods cannot share",
                at=source,
                fix=store.fix,
            )
    spool = plan.sending.spool
    if spool is not None and not _is_inside_any(spool.path, plan.deploy.shared):
        raise DeployError(
            "DEPLOY-013",
            f"the spool {spool.path} is not on a shared volume, so its tasks would be deleted with their pod",
            at=source,
            fix=_SPOOL_FIX,
        )


def require_files_on_compose_volumes(plan: Plan) -> None:
    """Check that the stores that are files are on volumes.

    Raises:
        DeployError: For a file in the project or in /tmp that no volume contains (DEPLOY-015).
    """
    files = {
        store.key: found["path"] for store in _iter_stores(plan) if (found := _FILE_URL.match(store.url))
    }
    if plan.sending.spool is not None:
        files["[sending.spool].path"] = plan.sending.spool.path
    for key, path in files.items():
        # Any other absolute path is read-only, unless the operator mounts a volume there.
        is_ephemeral = _is_inside_any(path, (".", "/tmp"))  # noqa: S108 - in the container
        if is_ephemeral and not _is_inside_any(path, (STATE_FOLDER, *writable_folders(plan))):
            raise DeployError(
                "DEPLOY-015",
                f"{key} uses the file {path}, which is not on a volume of the containers",
                at=str(plan.source) if plan.source else None,
                fix="move it into .celeriac/, or into a directory that [deploy].writable lists",
            )


def _iter_stores(plan: Plan) -> Iterator[_Store]:
    for key, content, example in (
        ("broker", "messages", "redis://… or amqp://… or postgresql://…"),
        ("results", "results", "redis://…"),
        ("state", "dead letters and task history", "postgresql://…"),
        ("coordination", "locks and limits", "redis://…"),
    ):
        value = f"${{{env_variable_for_url_key(plan, key)}:-{example}}}"
        fix = f'set {key} = "{value}" in [celeriac] or in [environments.NAME.celeriac]'
        for url in plan.broker_urls if key == "broker" else (getattr(plan, key),):
            yield _Store(f"[celeriac].{key}", content, url, fix)
    if plan.sending.outbox is not None:
        fix = 'set database = "${DATABASE_URL:-postgresql://…}" in [sending.outbox]'
        yield _Store("[sending.outbox].database", "staged tasks", plan.sending.outbox.database, fix)


def _is_inside_any(path: str, folders: Iterable[str]) -> bool:
    """Return whether a path is in one of the directories, as a container resolves them."""

    def resolve(text: str) -> PurePosixPath:
        return PurePosixPath(posixpath.normpath(posixpath.join(CONTAINER_FOLDER, text)))

    return any(resolve(path).is_relative_to(resolve(folder)) for folder in folders)
