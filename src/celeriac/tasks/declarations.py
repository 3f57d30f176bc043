"""What a task's code and its base classes say about its policy, with `policy` or with Celery's task options."""

from collections.abc import Iterator, Mapping
from datetime import timedelta

from celery.app.annotations import MapAnnotation

from celeriac.internals.celery import declared_attributes
from celeriac.plan import Policy, Retry, TaskResults
from celeriac.plan.inheritance import Statement
from celeriac.plan.tables.partial import written_settings
from celeriac.protocols import BoundTask

#: Holds the statements of a task or of its class, whose attributes have since been given the combined policy.
_REMEMBERED = "celeriac_declarations"
_PRIORITIES = range(10)


def statements_in_code(task: BoundTask) -> list[Statement]:
    """Return the statements of a task or a task class, from those of its broadest base to its own."""
    kind = task if isinstance(task, type) else type(task)
    annotations = [each for each in task.app.annotations if isinstance(each, MapAnnotation)]
    statements: list[Statement] = []
    for annotation in annotations:
        statements += (
            each._replace(base="task_annotations") for each in _read_statements(annotation.get("*") or {})
        )
    for base in reversed(kind.__mro__[1:]):
        if not base.__module__.startswith("celery."):
            statements += (each._replace(base=base.__name__) for each in _statements_of(base))
    statements += _statements_of(kind)
    if task is not kind:
        statements += _statements_of(task)
    for annotation in annotations:
        statements += _read_statements(annotation.get(task.name) or {})
    return statements


def remember_statements(task: BoundTask) -> None:
    """Keep what a task or a task class has declared, before its attributes are overwritten."""
    setattr(task, _REMEMBERED, _statements_of(task))


def has_policy_applied(task: BoundTask) -> bool:
    """Return whether a task or its own class has been given a combined policy."""
    return _REMEMBERED in vars(task) or _REMEMBERED in vars(type(task))


def _statements_of(holder: object) -> list[Statement]:
    remembered: list[Statement] | None = vars(holder).get(_REMEMBERED)
    if remembered is not None:
        return remembered
    # An annotation of the app may have set the policy after the class was bound.
    return list(_read_statements(declared_attributes(holder) | {"policy": vars(holder).get("policy")}))


def _read_statements(attributes: Mapping[str, object]) -> Iterator[Statement]:
    if options := dict(_options_as_settings(attributes)):
        yield Statement(options, are_options=True)
    policy = attributes.get("policy")
    if isinstance(policy, Policy):
        yield Statement(written_settings(policy))
    elif policy is not None:
        raise TypeError(f"a task's policy must be a celeriac.Policy, not a {type(policy).__name__}")


def _options_as_settings(attributes: Mapping[str, object]) -> Iterator[tuple[str, object]]:
    """Yield Celery's options as a policy's settings. One that a policy cannot express is None, and stays in effect."""
    for holder in (attributes, attributes.get("retry_kwargs")):
        if isinstance(holder, Mapping) and "max_retries" in holder:
            limit = holder["max_retries"]
            if limit is None or (isinstance(limit, int) and limit >= 0):
                yield "retry", Retry(limit=limit)
    for name in ("time_limit", "soft_time_limit", "expires"):
        if (seconds := attributes.get(name)) is not None:
            yield name, _as_duration(seconds)
    if (priority := attributes.get("priority")) is not None:
        yield "priority", priority if priority in _PRIORITIES else None
    if queue := attributes.get("queue"):
        yield "queue", queue if isinstance(queue, str) else None
    if isinstance(is_ignored := attributes.get("ignore_result"), bool):
        yield "results", TaskResults(ignore=is_ignored)


def _as_duration(seconds: object) -> timedelta | None:
    if isinstance(seconds, int | float) and 0 < seconds < timedelta.max.total_seconds():
        return timedelta(seconds=seconds)
    return None
