"""Selects the project's tasks that the tutorial uses for each demonstration."""

from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import Any

from celery import Celery
from celery.canvas import Signature

from celeriac.errors import TutorialError
from celeriac.internals.sending import describe_argument_mismatch

CHAINS_MAX = 500
#: A placeholder in the flaky task's arguments for the URL of the tutorial's test service.
SERVICE = "SERVICE"
#: The type and help text of each role setting.
ROLES: dict[str, tuple[str, str]] = {
    "light": (
        "task",
        "a quick task, which receives the heavy task's result in a chain (default: light_task)",
    ),
    "light_args": ("arguments", "the light task's arguments outside a chain"),
    "heavy": ("task", "a slow task (default: heavy_task)"),
    "heavy_args": ("arguments", "the heavy task's arguments"),
    "chains": ("number", "how many chains to send in the bulk step (default: 20)"),
    "long": ("task", "the task whose worker is killed (default: the heavy task)"),
    "long_args": ("arguments", "arguments that make the long task run for at least five seconds"),
    "flaky": ("task", "a task that fails at first and succeeds after retries"),
    "flaky_args": (
        "arguments",
        'arguments of the flaky task; "SERVICE" is replaced by the URL of a service that fails at first',
    ),
    "failing": ("task", "a task that fails permanently (default: the heavy task)"),
    "failing_args": ("arguments", "arguments that make the failing task fail"),
    "mended": ("arguments", "arguments that make the failing task succeed"),
    "schedule": ("name", "a schedule that is safe to run now"),
}


@dataclass(frozen=True)
class TaskCall:
    """A task name and its arguments."""

    task: str
    args: tuple[object, ...] = ()

    def signature(self, app: Celery) -> Signature:
        return app.signature(self.task, args=self.args)

    def __str__(self) -> str:
        return f"{self.task.rpartition('.')[2]}({', '.join(map(repr, self.args))})"


@dataclass(frozen=True)
class TutorialTasks:
    """The tasks that the tutorial uses. A step whose task is None is skipped. See also `ROLES`.

    Attributes:
        asked: Returns how many calls the flaky task's service has received.
        ticking: A context manager that adds a frequent schedule and yields its name. Used if `schedule` is None.
        expires_s: The expiry of the tasks that the tutorial sends, or None for no expiry.
    """

    light: TaskCall
    heavy: TaskCall
    chains: int = 20
    long: TaskCall | None = None
    flaky: TaskCall | None = None
    asked: Callable[[], int] | None = None
    failing: TaskCall | None = None
    mended: tuple[object, ...] | None = None
    schedule: str | None = None
    ticking: Callable[[], AbstractContextManager[str]] | None = None
    expires_s: float | None = None


def parse_tutorial_task_settings(values: Mapping[str, Any], app: Celery, *, at: str) -> TutorialTasks:
    """Validate the settings that choose a project's tasks for the tutorial, and return those tasks.

    Args:
        values: Settings with the keys of `ROLES`. A task can be named by the last part of its name if that is
            unique.
        app: The project's app.
        at: The location of the settings, for error messages.

    Raises:
        TutorialError: If a role or task is unknown, or a task does not accept its arguments.
    """
    for key, value in values.items():
        if key not in ROLES:
            raise _invalid_task_setting_error(f'unknown role "{key}"', at, list(ROLES))
        if ROLES[key][0] == "arguments" and not _is_non_string_sequence(value):
            raise _invalid_task_setting_error(
                f'"{key}" is a {type(value).__name__}', at, ["a list of arguments"]
            )
    chains = values.get("chains", 20)
    if not isinstance(chains, int) or not 1 <= chains <= CHAINS_MAX:
        raise _invalid_task_setting_error(f'"chains" is {chains!r}', at, [f"1 to {CHAINS_MAX}"])

    def parse_task_call_setting(role: str, default: str | None) -> TaskCall | None:
        name, args = values.get(role), values.get(f"{role}_args")
        if name is None and (default is None or args is None):
            return None
        task_call = TaskCall(_resolve_task_name(app, name or str(default), role, at), tuple(args or ()))
        _require_task_accepts_arguments(app, task_call.task, task_call.args, role, at)
        return task_call

    light = _resolve_task_name(app, values.get("light", "light_task"), "light", at)
    heavy = _resolve_task_name(app, values.get("heavy", "heavy_task"), "heavy", at)
    light_args, heavy_args = values.get("light_args", ()), values.get("heavy_args", ())
    _require_task_accepts_arguments(app, light, light_args, "light", at)
    _require_task_accepts_arguments(app, heavy, heavy_args, "heavy", at)
    return TutorialTasks(
        light=TaskCall(light, tuple(light_args)),
        heavy=TaskCall(heavy, tuple(heavy_args)),
        chains=chains,
        long=parse_task_call_setting("long", heavy),
        flaky=parse_task_call_setting("flaky", None),
        failing=parse_task_call_setting("failing", heavy),
        mended=tuple(values["mended"]) if "mended" in values else None,
        schedule=values.get("schedule"),
        expires_s=900.0,
    )


def _resolve_task_name(app: Celery, name: object, role: str, at: str) -> str:
    known = sorted(task for task in app.tasks if not task.startswith("celery."))
    if name in known:
        return str(name)
    short_name_matches = [task for task in known if task.rpartition(".")[2] == name]
    if len(short_name_matches) == 1:
        return short_name_matches[0]
    raise TutorialError(
        "TUTOR-021",
        f'the task "{name}" for the role {role} does not exist.'
        if not short_name_matches
        else f'the name "{name}" for the role {role} matches several tasks.',
        at=at,
        known=short_name_matches or known,
        fix=f'set "{role}" to the full name of a task',
    )


def _require_task_accepts_arguments(
    app: Celery, name: str, args: Sequence[object], role: str, at: str
) -> None:
    """Raise TutorialError if a task does not accept these arguments."""
    mismatch = describe_argument_mismatch(app.tasks[name], args, {})
    if mismatch:
        raise TutorialError(
            "TUTOR-024",
            f"task {name} does not accept the arguments {list(args)}: {mismatch}.",
            at=at,
            fix=f'set "{role}_args" to valid arguments',
        )


def _is_non_string_sequence(value: object) -> bool:
    return isinstance(value, Sequence) and not isinstance(value, str | bytes)


def _invalid_task_setting_error(message: str, at: str, known: Sequence[str]) -> TutorialError:
    return TutorialError("TUTOR-020", f"{message}.", at=at, known=known, fix="use one of the known values")
