"""Loading of a project's Celery app, and starting its worker."""

import os
import sys
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from pathlib import Path

from celery import Celery, concurrency

from celeriac.app.checks.misrouting import refuse_misrouted_tasks_at_start
from celeriac.app.setup.adoption import adopt
from celeriac.app.setup.factory import create_app
from celeriac.errors import AppError
from celeriac.internals.app_lookup import find_app
from celeriac.internals.celery import has_user_created_app, resolve_app_proxy
from celeriac.internals.configuration import write_settings
from celeriac.plan import PLAN_VARIABLE, Plan, find_plan, read_plan
from celeriac.plan.env_file import warn_if_unloaded_dotenv_sets_other_broker
from celeriac.plan.reading import DJANGO_SETTINGS_VARIABLE
from celeriac.runtime import configured_plan, find_runtime


def load_app(plan: Plan, app_path: str | None = None) -> Celery:
    """Return a project's Celery app, adopting it if it does not use Celeriac yet.

    Args:
        plan: The project's plan. If neither it nor `app_path` names an app, one is created from the plan.
        app_path: Overrides the plan's `app`. As for `celery -A`, it is "proj", "proj.celery" or "proj.celery:app",
            and it is imported from the plan's directory.

    Raises:
        AppError: If the app cannot be found or imported.
    """
    if plan.django_settings and not os.environ.get(DJANGO_SETTINGS_VARIABLE):
        os.environ[DJANGO_SETTINGS_VARIABLE] = plan.django_settings
    path = app_path or plan.app
    folder = str(plan.folder.absolute())
    if folder not in sys.path:
        sys.path.insert(0, folder)
    if path is None:
        return create_app(plan)
    app = _import_celery_app(path, plan)
    if find_runtime(app) is None:
        adopt(app, plan)
    configured_plan(app)  # Raise now if the plan cannot be applied.
    return app


_loading_default = threading.RLock()
#: The plan whose app is being loaded as the default app.
_DEFAULT_PLAN: ContextVar[Plan | None] = ContextVar("celeriac_default_plan", default=None)


def load_default_app() -> None:
    """Load the app of the nearest plan and make it the default app, unless the program already has an app."""
    with _loading_default:
        if has_user_created_app():
            return
        if (plan := _DEFAULT_PLAN.get()) is not None and plan.app is not None:
            # Celery searches a module without an app for one, which uses the module's tasks and so leads back here.
            raise _app_not_found_error(plan.app, f"{plan.source}, [celeriac].app")
        path = os.environ.get(PLAN_VARIABLE) or find_plan(Path.cwd())
        if path is None:
            create_app()
            return
        plan = read_plan(path)
        warn_if_unloaded_dotenv_sets_other_broker(plan)
        with _DEFAULT_PLAN.set(plan):
            load_app(plan)


def configure_app_for_worker_pool(app: Celery, plan: Plan, pool: str) -> None:
    """Apply the pool's settings that have no `celery worker` option, and refuse misrouted tasks at startup."""
    if (order := plan.pools[pool].queue_order) is not None:
        options = {**app.conf.broker_transport_options, "queue_order_strategy": order}
        write_settings(app.conf, broker_transport_options=options)

    if plan.pools[pool].app is None:
        refuse_misrouted_tasks_at_start(app, plan)


def _import_celery_app(path: str, plan: Plan) -> Celery:
    at = _plan_key_that_names_app(path, plan) or f'"{path}"'
    try:
        found = resolve_app_proxy(find_app(path))
    except ModuleNotFoundError as error:
        if error.name == path and ":" in path:  # Celery's last guess, after the module had no such variable
            raise _app_not_found_error(path, at) from error
        module_name = path.partition(":")[0]
        if error.name is None or not f"{module_name}.".startswith(f"{error.name}."):
            raise AppError(
                "APP-004",
                f'importing the app "{path}" failed: {error}',
                at=at,
                fix=f'install the module "{error.name}", or correct the import',
            ) from error
        raise AppError(
            "APP-003",
            f'the app "{path}" cannot be loaded: there is no module "{error.name}"',
            at=at,
            known=list_top_level_project_modules(plan.folder),
            fix="write it as for `celery -A`: proj, proj.celery or proj.celery:app",
        ) from error
    except AttributeError as error:
        raise _app_not_found_error(path, at) from error
    except ImportError as error:
        raise AppError(
            "APP-004",
            f'importing the app "{path}" failed: {error}',
            at=at,
            fix="fix the import that fails",
        ) from error
    if not isinstance(found, Celery):
        raise AppError(
            "APP-006",
            f'"{path}" is a {type(found).__name__}, not a Celery app',
            at=at,
            fix="name the variable that holds the Celery app: proj.celery:app",
        )
    return found


def _plan_key_that_names_app(path: str, plan: Plan) -> str | None:
    """Return the location at which the plan names this app, or None if it does not."""
    keys = {pool.app: f"[pools.{name}].app" for name, pool in plan.pools.items()} | {
        plan.app: "[celeriac].app"
    }
    return f"{plan.source}, {keys[path]}" if plan.source and path in keys else None


def _app_not_found_error(path: str, at: str) -> AppError:
    return AppError(
        "APP-005",
        f'no Celery app was found at "{path}"',
        at=at,
        fix="write it as for `celery -A`, with the name of the variable: proj.celery:app",
    )


def list_top_level_project_modules(folder: Path) -> list[str]:
    """Return the names of the modules and packages in the project's directory."""
    if not folder.is_dir():
        return []
    modules = [entry.stem for entry in folder.glob("*.py")]
    packages = [entry.parent.name for entry in folder.glob("*/__init__.py")]
    return sorted({*modules, *packages})


@contextmanager
def block_package_import_temporarily(package: str) -> Iterator[None]:
    """Make imports of an optional package fail during the block, unless it is already imported."""
    if package in sys.modules:
        yield
        return
    sys.modules[package] = None  # type: ignore[assignment]
    try:
        yield
    finally:
        sys.modules.pop(package, None)


def run_worker(app: Celery, options: Sequence[str]) -> int:
    """Run `celery worker` with these options, and return its exit code.

    This avoids `app.worker_main`, which imports all of Celery's commands. One of them imports an interactive shell,
    which costs each worker 7 MB and half a second at startup.

    Raises:
        click.ClickException: If an option is invalid.
    """
    # Imported here to save memory in processes that only need the app. Pygments (1.6 MB) is used only by other
    # commands.
    with block_package_import_temporarily("pygments"):
        from celery.bin.base import CLIContext  # noqa: PLC0415
        from celery.bin.worker import worker  # noqa: PLC0415

    if custom_pool := os.environ.get("CELERY_CUSTOM_WORKER_POOL"):
        # Celery reads the variable only when it is imported, which may have been before the variable was set.
        concurrency.ALIASES["custom"] = custom_pool
    if os.environ.get("SKIP_CHECKS"):
        # Celery's root command sets this variable for its Django fixup.
        os.environ["CELERY_SKIP_CHECKS"] = "true"
    option_names = {option.name for option in worker.params}
    for name in ("worker", "preload"):
        worker.params.extend(
            option for option in app.user_options.get(name, ()) if option.name not in option_names
        )
    context = CLIContext(app=app, no_color=bool(os.environ.get("NO_COLOR")), workdir=None, quiet=True)
    code = worker.main(list(options), prog_name="celery worker", standalone_mode=False, obj=context)
    return int(code or 0)
