"""The project that a command works on: its plan and its Celery app, each loaded on first use."""

import importlib
import os
import sys
import traceback
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, redirect_stdout
from functools import partial, update_wrapper
from pathlib import Path
from typing import Any

import click
lazy from celery import Celery
lazy from msgspec.structs import replace

from celeriac.errors import AppError, CeleriacError, CommandError, redacted
from celeriac.internals.python import cached_property
from celeriac.lazy_names import loaded_names
lazy from celeriac.app import load_app
lazy from celeriac.app.setup.broker_selection import select_broker
lazy from celeriac.app.setup.loading import list_top_level_project_modules
lazy from celeriac.cli.observing import BROKER_VARIABLE, build_observe_only_plan, parse_transport_options
lazy from celeriac.cli.probing import probe_broker_with_app_settings, read_app_urls_in_child
lazy from celeriac.events import emit
lazy from celeriac.plan import Beat, Plan, Pool, Queue, find_plan, read_plan
lazy from celeriac.plan.app_urls import AppUrls, apply_app_urls, lacks_address
lazy from celeriac.plan.effective import register_celery_settings_source
lazy from celeriac.plan.env_file import warn_if_unloaded_dotenv_sets_other_broker
lazy from celeriac.plan.report import closest_match
lazy from celeriac.runtime import Runtime, System
lazy from celeriac.system.isolation import current_isolation
lazy from celeriac_probe import dotenv

__dir__ = loaded_names(globals())


class Project:
    """The plan and the Celery app of a command, as selected by `--plan`, `--env` and `-A`."""

    def __init__(
        self, plan_path: Path | None = None, environment: str | None = None, app_path: str | None = None
    ) -> None:
        self.plan_path = plan_path
        self.environment = environment
        self.app_path = app_path
        #: The values of `--broker` and `--broker-option`.
        self.broker_url: str | None = None
        self.broker_options: tuple[str, ...] = ()
        #: Whether the command can observe a broker without a plan.
        self.can_observe = False
        self._is_loading_app = False
        self._app_error: AppError | None = None
        #: The plan whose broker selection this process has locked, if any.
        self.held: Plan | None = None

    @cached_property
    def declared_plan(self) -> Plan:
        """The plan before a broker is selected. It is read once, with `read_plan`."""
        plan = self.read_plan()
        register_celery_settings_source(plan, self, Project._read_celery_app_settings)
        warn_if_unloaded_dotenv_sets_other_broker(plan)
        return plan

    def _read_celery_app_settings(self) -> Mapping[str, Any] | None:
        """Return the app's settings, which may contain a broker and connection options that the plan lacks."""
        if self.declared_plan.app is None or self._is_loading_app or self._app_error is not None:
            return None
        try:
            settings: Any = self.app().conf
        except AppError as error:
            self.continue_without_app(error)
            return None
        return settings

    def continue_without_app(self, error: AppError) -> None:
        """Use only the plan from now on, so that operators can inspect the broker while the app is broken."""
        self._app_error = error
        problem = (
            "the plan's broker is used, and connection options set in application code are not applied, "
            f"because {error.message}"
        )
        if not self._leaves_broker_to_app:
            emit("app", "app.misconfigured", problem=problem)

    @property
    def _leaves_broker_to_app(self) -> bool:
        return self.declared_plan.app is not None and lacks_address(self.declared_plan.broker)

    @cached_property
    def plan(self) -> Plan:
        """The plan with the broker that its workers use: the app's if it sets one, and otherwise the selected one.

        Raises:
            AppError: If the plan lists several brokers and none is reachable, or if it leaves the broker's address to
                an app that cannot be imported.
        """
        # The app's own output must not become part of a command's JSON.
        with redirect_stdout(sys.stderr):
            return self._resolve_broker(self._read_app_urls, hold=False)

    @property
    def system(self) -> System:
        """The plan, and the app without its task modules."""
        return System(self.plan, self.app)

    def lock_broker_choice(self, *, imports_app: bool = True) -> Plan:
        """Select the broker, make the project's other processes use it until this one exits, and return the plan.

        Args:
            imports_app: Whether this process may import the app. Otherwise, a child process reads the app's URLs.
        """
        read_urls = self._read_app_urls if imports_app else self._read_app_urls_in_child
        self.held = self.__dict__["plan"] = self._resolve_broker(read_urls, hold=True)
        return self.held

    def select_listed_broker(self, *, hold: bool) -> Plan:
        """Return the plan with one of the brokers that it lists, without asking the app."""
        if not self.declared_plan.brokers:
            return self.declared_plan
        return select_broker(self.declared_plan, hold=hold, try_url=self._probe_broker)

    def _resolve_broker(self, read_urls: Callable[[], AppUrls | None], *, hold: bool) -> Plan:
        declared = self.declared_plan
        isolated = current_isolation().relocate(declared)
        if isolated is not declared:
            # The project's modules are still in its own directory.
            return replace(isolated, folder=declared.folder)
        if declared.app is None:
            return self.select_listed_broker(hold=hold)
        try:
            selected, urls = self.select_listed_broker(hold=hold), read_urls()
        except AppError:
            # The listed brokers do not matter if the app has its own.
            selected, urls = declared, read_urls() if declared.brokers else None
            if urls is None or urls.broker in declared.brokers:
                raise
        plan = selected if urls is None else apply_app_urls(selected, urls)
        error = self._app_error
        if plan.broker.endswith("://...") or (error is not None and self._leaves_broker_to_app):
            remedy = "fix the app"
            if error is not None and error.fix:
                remedy = error.fix
            raise AppError(
                "APP-037",
                "the broker is unknown, because the plan leaves its address to the app, and "
                + (error.message if error else "the app sets no broker_url"),
                at=error.at if error else f"{declared.source}, [celeriac].broker",
                fix=f"{remedy}; or set CELERY_BROKER_URL to the broker that its workers use",
            )
        if plan is not selected:
            register_celery_settings_source(plan, self, Project._read_celery_app_settings)
        return plan

    def _read_app_urls(self) -> AppUrls | None:
        settings = self._read_celery_app_settings()
        if settings is not None and lacks_address(AppUrls.from_settings(settings).broker):
            # A task module may set the URL.
            self.app(with_tasks=True)
        return None if settings is None else AppUrls.from_settings(settings)

    def _read_app_urls_in_child(self) -> AppUrls | None:
        if "_app" in vars(self):
            return self._read_app_urls()
        try:
            return read_app_urls_in_child(self.declared_plan, self._cli_options_as_environ)
        except AppError as error:
            self.continue_without_app(error)
            return None

    def _probe_broker(self, url: str) -> str | None:
        return probe_broker_with_app_settings(self.declared_plan, url, self._cli_options_as_environ)

    def plan_with_reachable_broker(self) -> Plan:
        """Return the plan with its selected broker. If none is reachable, store the reason in `plan.because`."""
        try:
            return self.plan
        except AppError as error:
            if not self.declared_plan.brokers:
                raise
            return replace(self.declared_plan, because=error.message)

    @property
    def plan_file(self) -> Path | None:
        """The file that `--plan` names, or else the nearest plan file in this directory or its parents."""
        return self.plan_path or find_plan(Path.cwd())

    def read_plan(self) -> Plan:
        """Read the plan again. Without a plan file, derive one from the app or the broker that was specified.

        Raises:
            PlanError: If the plan is invalid.
            CommandError: If there is no plan, app or broker.
        """
        if (observing := self._build_plan_if_observing_broker()) is not None:
            return observing
        path = self.plan_file
        if path is None:
            if self.app_path is None:
                raise CommandError(
                    "UP-013",
                    "there is no plan here and no Celery app was named",
                    at=str(Path.cwd()),
                    known=["celeriac.toml", "[tool.celeriac] in pyproject.toml", "-A package.module"],
                    fix="run `celeriac init` to write a plan, or name an app with -A"
                    + (", or observe a broker with --broker URL" if self.can_observe else ""),
                )
            return default_plan_for_app(self.app_path, Path.cwd())
        plan = read_plan(path, env=self.environment)
        _make_importable(plan.folder)
        return replace(plan, app=self.app_path) if self.app_path else plan

    def _build_plan_if_observing_broker(self) -> Plan | None:
        """Return the plan for `--broker`, or for CELERY_BROKER_URL if there is no project. Otherwise return None."""
        if not self.can_observe:
            return None
        has_project = self.plan_file is not None or self.app_path is not None
        url = self.broker_url
        if url is None and not has_project:
            url = os.environ.get(BROKER_VARIABLE) or None
        if url is None:
            if self.broker_options:
                raise CommandError(
                    "UP-078",
                    "--broker-option applies only to a broker that is observed without a plan",
                    fix="add --broker URL, or set broker_transport_options under [celery] in the plan",
                )
            return None
        source = BROKER_VARIABLE if self.broker_url is None else "--broker"
        plan = build_observe_only_plan(url, parse_transport_options(self.broker_options), source=source)
        self.app_path = None
        # Celery prefers these variables to an app's configuration.
        for name in (BROKER_VARIABLE, "CELERY_BROKER_READ_URL", "CELERY_BROKER_WRITE_URL"):
            if name in os.environ:
                os.environ[name] = plan.broker
        return plan

    def app(self, *, with_tasks: bool = False) -> Celery:
        """Return the Celery app, loading it on first use. With `with_tasks`, import its task modules too.

        Raises:
            AppError: If the app cannot be found or imported.
        """
        with _convert_import_errors(self.declared_plan):
            app = self._app
            if with_tasks:
                app.loader.import_default_modules()
                app.finalize(auto=True)
        return app

    def load_pool_app(self, pool: str) -> Celery:
        """Load a pool's own app if it has one, and otherwise the project's.

        Raises:
            AppError: If the app cannot be found or imported.
        """
        from celeriac.app.setup.loading import configure_app_for_worker_pool, load_app

        pool_app_path = self.declared_plan.pools[pool].app
        plan = self.declared_plan
        self._export_options()
        if pool_app_path is not None and self._leaves_broker_to_app:
            # Importing the project's app here would register its tasks in the pool's worker.
            plan = self._resolve_broker(self._read_app_urls_in_child, hold=False)
        with _convert_import_errors(plan):
            app = self.app() if pool_app_path is None else load_app(plan, pool_app_path)
            configure_app_for_worker_pool(app, self.declared_plan, pool)
        return app

    @cached_property
    def _app(self) -> Celery:
        # The app selects its broker on first use, and will select the same one as this command.
        plan = self.declared_plan
        self._export_options()
        self._is_loading_app = True
        try:
            app = load_app(plan, self.app_path)
        finally:
            self._is_loading_app = False
        if os.environ.get("DJANGO_SETTINGS_MODULE") and not plan.observing:
            # Importing the tasks sets up Django, which the result backend may need.
            app.loader.import_default_modules()
        return app

    def _export_options(self) -> None:
        """Make an app that reads the plan itself follow `--plan` and `--env`, until the command ends."""
        context = click.get_current_context(silent=True)
        for name, value in self._cli_options_as_environ.items():
            if context is not None:
                context.find_root().call_on_close(partial(_set_variable, name, os.environ.get(name)))
            os.environ[name] = value

    @property
    def child_process_environ(self) -> dict[str, str]:
        """The environment variables that make a child process use the same project and broker."""
        variables = self._cli_options_as_environ
        if self.plan.brokers:
            variables["CELERIAC_BROKER"] = redacted(self.plan.broker)
        return variables

    @property
    def _cli_options_as_environ(self) -> dict[str, str]:
        variables: dict[str, str] = {}
        if self.plan_path:
            variables["CELERIAC_PLAN"] = str(self.plan_path.absolute())
        if self.environment:
            variables["CELERIAC_ENV"] = self.environment
        if self.app_path:
            variables["CELERIAC_APP"] = self.app_path
        return variables


def _make_importable(folder: Path) -> None:
    """Let the command import a URL's credential provider from the project, without loading the app."""
    context = click.get_current_context(silent=True)
    # The separator distinguishes this entry from the one that `load_app` puts before the installed packages.
    entry = f"{folder.absolute()}{os.sep}"
    if entry not in sys.path:
        sys.path.append(entry)
        if context is not None:
            context.find_root().call_on_close(partial(_remove_import_path, entry))


def _remove_import_path(entry: str) -> None:
    if entry in sys.path:  # The application may have rewritten the list.
        sys.path.remove(entry)


def _set_variable(name: str, value: str | None) -> None:
    if value is None:
        os.environ.pop(name, None)
    else:
        os.environ[name] = value


def _make_project_option_setter(field: str) -> Callable[[click.Context, click.Parameter, Any], None]:
    def store_option_value(ctx: click.Context, _param: click.Parameter, value: Any) -> None:
        project = ctx.find_root().ensure_object(Project)
        if value is not None:
            setattr(project, field, value)

    return store_option_value


def _load_env_file(_ctx: click.Context, _param: click.Parameter, path: Path | None) -> None:
    if path is not None:
        for name, value in dotenv.read(path, os.environ).items():
            # The locale's encoding may lack a character, so pass on the file's own bytes as a shell would.
            os.environ.setdefault(name, os.fsdecode(value.encode(errors="surrogateescape")))


def with_project_options[F: Callable[..., Any]](*, environment: bool = False) -> Callable[[F], F]:
    """Add `--plan`, `--env`, `--env-file` and `-A` to a command. They override those given before the command.

    Args:
        environment: Also read CELERIAC_PLAN, CELERIAC_ENV and CELERIAC_APP. Only the root command does, so that a
            variable never overrides an explicit option.
    """

    def add_options(function: F) -> F:
        function = click.option(
            "--env-file",
            type=click.Path(dir_okay=False, path_type=Path),
            metavar="PATH",
            help="Load environment variables from this file, such as .env. Variables that are already set are kept.",
            expose_value=False,
            is_eager=True,
            callback=_load_env_file,
        )(function)
        for flags, field, variable, kind, metavar, text in (
            (
                ("-A", "--app"),
                "app_path",
                "CELERIAC_APP",
                click.STRING,
                "APP",
                "The Celery app, like proj.celery:app.",
            ),
            (
                ("--env",),
                "environment",
                "CELERIAC_ENV",
                click.STRING,
                "NAME",
                "Apply the plan's overrides for this environment.",
            ),
            (
                ("--plan",),
                "plan_path",
                "CELERIAC_PLAN",
                click.Path(exists=True, path_type=Path),
                "PATH",
                "The plan file. Defaults to the nearest celeriac.toml.",
            ),
        ):
            function = click.option(
                *flags,
                type=kind,
                metavar=metavar,
                help=text,
                envvar=variable if environment else None,
                show_envvar=environment,
                expose_value=False,
                is_eager=True,
                callback=_make_project_option_setter(field),
            )(function)
        return function

    return add_options


def pass_project[F: Callable[..., Any]](function: F) -> F:
    """Add the options of `with_project_options` to a command, and pass it the Project as its first argument."""

    def call_with_project(*args: Any, **kwargs: Any) -> Any:
        ctx = click.get_current_context()
        return ctx.invoke(function, ctx.find_root().ensure_object(Project), *args, **kwargs)

    wrapped: Any = update_wrapper(call_with_project, function)
    return with_project_options()(wrapped)


def pass_observing_project[F: Callable[..., Any]](function: F) -> F:
    """Like `pass_project`, for a command that can also observe a broker without a plan or an app."""

    def call_with_broker_options(
        project: Project, *args: Any, broker: str | None, broker_option: tuple[str, ...], **kwargs: Any
    ) -> Any:
        project.can_observe, project.broker_url, project.broker_options = True, broker, broker_option
        return function(project, *args, **kwargs)

    wrapped: Any = update_wrapper(call_with_broker_options, function)
    wrapped = click.option(
        "--broker-option",
        multiple=True,
        metavar="KEY=VALUE",
        help="A transport option of the observed broker, such as global_keyprefix or master_name. May be repeated.",
    )(wrapped)
    wrapped = click.option(
        "--broker",
        metavar="URL",
        help="Observe this broker without a plan or an app. Defaults to CELERY_BROKER_URL if there is no plan.",
    )(wrapped)
    return pass_project(wrapped)


@contextmanager
def _convert_import_errors(plan: Plan) -> Iterator[None]:
    """Convert any exception from importing the project's code into an `AppError` with its location."""
    try:
        yield
    except CeleriacError:
        raise
    except Exception as error:
        raise app_error_from_import_exception(error, plan) from error


def app_error_from_import_exception(error: BaseException, plan: Plan) -> AppError:
    """Convert an exception from importing the project's code into an `AppError` with its file and line."""
    frames = traceback.extract_tb(error.__traceback__)
    source_frames = [frame for frame in frames if not frame.filename.startswith("<frozen")]
    at = f"{source_frames[-1].filename}:{source_frames[-1].lineno}" if source_frames else None
    if source_frames and source_frames[-1].filename == importlib.__file__:
        # The module is named in the settings, and not imported by a line of code.
        if isinstance(error, ModuleNotFoundError) and error.name:
            return _missing_module_error(error.name, plan)
        at = getattr(error, "filename", None)
    if isinstance(error, SyntaxError):
        at = f"{error.filename}:{error.lineno}"
    return AppError(
        "APP-011",
        f"the app cannot be loaded: {type(error).__name__}: {error}",
        at=at,
        fix="fix the code there",
    )


def _missing_module_error(name: str, plan: Plan) -> AppError:
    known = list_top_level_project_modules(plan.folder)
    close = None if "." in name else closest_match(name, known)
    is_in_plan_imports = any(f"{module}.".startswith(f"{name}.") for module in plan.imports)
    return AppError(
        "APP-011",
        f'the app cannot be loaded: there is no module "{name}" to import',
        at=f"{plan.source}, [celeriac].imports" if is_in_plan_imports and plan.source else None,
        known=known,
        fix=f'write "{close}"' if close else f"create or install the module {name}, or correct the name",
    )


#: The name of the only pool in a default plan, as in `celeriac worker default`.
DEFAULT_POOL = "default"


def default_plan_for_app(app_path: str, folder: Path) -> Plan:
    """Return a default plan for an existing app, or the app's own plan if it was created with one in Python.

    Args:
        app_path: The app, as for `celery -A`.
        folder: The directory from which it is imported, and which contains `.celeriac/`.

    Raises:
        AppError: If the app cannot be found.
    """
    minimal_plan = Plan(app=app_path, folder=folder)
    app = load_app(minimal_plan, app_path)
    runtime = getattr(app, "celeriac", None)
    if isinstance(runtime, Runtime) and runtime.plan.pools:
        return replace(runtime.plan, app=app_path)
    names = tuple(dict.fromkeys(_queues_used_by_app(app)))
    return replace(
        minimal_plan,
        name=app.main or app_path.partition(".")[0].partition(":")[0],
        broker=app.conf.broker_url or minimal_plan.broker,
        results=app.conf.result_backend or minimal_plan.results,
        queues={name: Queue() for name in names},
        pools={DEFAULT_POOL: Pool(queues=names)},
        beat=Beat(replicas=1 if app.conf.beat_schedule else 0),
    )


def _queues_used_by_app(app: Celery) -> Iterator[str]:
    """Yield the queues that the app sends to: those it declares, and those that its routes and tasks name."""
    yield from app.amqp.queues
    configured = app.conf.task_routes
    routers = configured if isinstance(configured, list | tuple) else [configured]
    routes = [router for router in routers if isinstance(router, dict)]
    declared = [
        route.get("queue") if isinstance(route, dict) else route
        for options in routes
        for route in options.values()
    ]
    app.loader.import_default_modules()
    declared += [getattr(task, "queue", None) for task in app.tasks.values()]
    yield from (name for name in declared if isinstance(name, str))
