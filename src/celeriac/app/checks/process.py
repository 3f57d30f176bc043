"""Which start checks a process has passed. The checks themselves are imported only when they first run."""

from collections.abc import Iterator
from typing import Any

from celery import Celery

from celeriac.plan.brokers import is_host_local_store
from celeriac.plan.stores import StoreName
from celeriac.runtime import Role, configured_plan, start_checks_of
lazy from celeriac.app.checks.local_files import list_coordinated_tasks
lazy from celeriac.app.checks.startup import run_checks
lazy from celeriac.app.deployment.store_record import StoreRecord

#: How long a process that is not sending a task waits for each server.
_TIMEOUT_S = 3.0


class ProcessChecks:
    """The `StartChecks` of one app. A forked process inherits what its parent has passed.

    Args:
        is_adopted: Whether the app existed before its plan, and may therefore never read its results.
    """

    def __init__(self, *, is_adopted: bool) -> None:
        self._is_adopted = is_adopted
        self._passed: set[Role] = set()
        self._has_checked_results = False

    @property
    def has_passed(self) -> bool:
        return bool(self._passed)

    def require(self, app: Celery, role: Role, timeout_s: float = _TIMEOUT_S) -> None:
        if role not in self._passed:
            run_checks(app, role, self.list_needed_stores(app, role), timeout_s)
            self._passed.add(role)

    def require_results(self, app: Celery) -> None:
        if self._has_checked_results or "worker" in self._passed:
            return
        plan = configured_plan(app)
        is_private = is_host_local_store(plan.results) and not is_host_local_store(plan.broker)
        if is_private and (error := StoreRecord(plan).compare("results", is_needed=True)):
            raise error
        self._has_checked_results = True

    def list_needed_stores(self, app: Celery, role: Role) -> Iterator[StoreName]:
        if role == "recorder":
            yield "state"
        if role == "beat" or (role == "worker" and list_coordinated_tasks(configured_plan(app), app)):
            yield "coordination"
        if role == "worker" and not self._is_adopted and not app.conf.task_ignore_result:
            yield "results"


class CheckedResult:
    """An `AsyncResult` mixin that refuses to read a local file to which the workers do not write."""

    app: Celery

    def get(self, *args: Any, **options: Any) -> Any:
        """Wait for the task, and return its value or raise its exception."""
        _require_results(self.app)
        base: Any = super()
        return base.get(*args, **options)

    wait = get

    def _get_task_meta(self) -> Any:
        _require_results(self.app)
        base: Any = super()
        return base._get_task_meta()


class CheckedGroupResult:
    """The same for a `GroupResult`, which asks the backend for all its members at once."""

    app: Celery

    def iter_native(self, *args: Any, **options: Any) -> Any:
        """Yield the members' results as they arrive."""
        _require_results(self.app)
        base: Any = super()
        return base.iter_native(*args, **options)


def _require_results(app: Celery) -> None:
    if (checks := start_checks_of(app)) is not None:
        checks.require_results(app)
