"""Running an action once per deployment, however many workers start or restart."""

import hashlib
import os
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from datetime import timedelta
from functools import partial
from pathlib import Path
from uuid import uuid4

from celeriac.coordination import ABSENT, Coordination, LeaseTerm, open_coordination
from celeriac.plan import Plan
from celeriac.system.loops import BackgroundLoop

#: Set this to a release number to mark a new deployment even if the code and the plan are unchanged.
DEPLOYMENT_VARIABLE = "CELERIAC_DEPLOYMENT"
#: If the worker that runs the action is killed, the others wait this long before one of them takes over.
_LEASE = timedelta(minutes=1)
_POLL_S = 0.25


def compute_deployment_id(plan: Plan, suffixes: tuple[str, ...] = (".py",)) -> str:
    """Return a digest that is the same on every host of one deployment.

    It covers the plan file, the environment's name, the project's files with these suffixes and `CELERIAC_DEPLOYMENT`.
    """
    digest = hashlib.sha256(f"{plan.environment}\0{os.environ.get(DEPLOYMENT_VARIABLE, '')}\0".encode())
    for path in (*([plan.source] if plan.source else []), *_project_files(plan, suffixes)):
        digest.update(hashlib.sha256(path.read_bytes()).digest())
    return digest.hexdigest()[:32]


def _project_files(plan: Plan, suffixes: tuple[str, ...]) -> Iterator[Path]:
    data_folders = {plan.folder / name for name in (*plan.deploy.shared, *plan.deploy.writable)}
    for parent, folders, files in os.walk(plan.folder):
        folders[:] = sorted(
            name
            for name in folders
            if not name.startswith(".")
            and Path(parent, name) not in data_folders
            and not os.path.exists(Path(parent, name, "pyvenv.cfg"))  # noqa: PTH110 - never raises
        )
        paths = (Path(parent, name) for name in sorted(files) if name.endswith(suffixes))
        yield from (path for path in paths if os.access(path, os.R_OK))


def run_once_per_deployment(plan: Plan, action: Callable[[], object]) -> None:
    """Call `action` unless another process of this deployment has done so, and wait if one is doing so now.

    Raises:
        CoordinationError: If the coordination store is unavailable.
    """
    run_once(plan, f"deployment:{compute_deployment_id(plan)}", action)


def run_once(plan: Plan, key: str, action: Callable[[], object]) -> bool:
    """Call `action` unless it has succeeded for `key` in any process, and return whether this call ran it.

    Raises:
        CoordinationError: If the coordination store is unavailable.
    """
    holder = uuid4().hex
    with closing(open_coordination(plan.coordination, plan.folder)) as store:
        while store.load_document(key) is None:
            term = store.acquire(key, holder, _LEASE)
            if term is None:
                time.sleep(_POLL_S)
                continue
            interval_s = _LEASE.total_seconds() / 4
            renewal = BackgroundLoop(
                "deployment-lease", partial(_renew, store, term), interval_s, first_delay_s=interval_s
            )
            renewal.start()
            try:
                if store.load_document(key) is None:
                    action()
                    # The record never expires, so that a worker that restarts months later does not act again.
                    store.compare_and_swap(key, ABSENT, b"done")
                    return True
            finally:
                renewal.stop(interval_s)
                store.release(term)
    return False


def _renew(store: Coordination, term: LeaseTerm) -> None:
    store.renew(term, _LEASE)
