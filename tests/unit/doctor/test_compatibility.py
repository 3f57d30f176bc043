"""Manifests show which changes break the calls of the previous release."""

import msgspec
import pydantic
import pytest
from celery import Celery, Task
from msgspec.structs import replace

from celeriac.app.deployment.manifest import Manifest, TaskContract, describe_app
from celeriac.app.deployment.releases import read_releases, record_release
from celeriac.doctor.release_checks.manifests import compare_manifests
from celeriac.doctor.release_checks.stored_calls import argument_doubt, argument_mismatch
from celeriac.plan import Plan


def app_with(function, **options) -> Celery:
    app = Celery(set_as_current=False)
    app.task(name="bill", shared=False, **options)(function)
    return app


def manifest_of(function, **options) -> Manifest:
    manifest = describe_app(Plan(), app_with(function, **options))
    own = replace(manifest, tasks={"bill": manifest.tasks["bill"]})
    return msgspec.json.decode(msgspec.json.encode(own), type=Manifest)


def reach(old: Manifest, new: Manifest) -> str | None:
    return next((change.reach for change in compare_manifests(old, new)), None)


def function_with(parameters: str):
    scope = {"__name__": __name__}
    exec(f"def bill({parameters}): ...", scope)
    return scope["bill"]


def taking(**fields):
    def bill(self, order):
        raise AssertionError("the check must not run the task")

    bill.__annotations__ = {"order": pydantic.create_model("Order", **fields)}
    return bill


@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        ("a, b=1", "a, b=2, c=3", None),
        ("a, b", "a, b=1, **rest", None),
        ("a, /", "b", None),
        ("a, *, b", "*args, **kwargs", None),
        ("a", "a, b", "all"),
        ("a, b", "a", "all"),
        ("a", "a, *, b", "all"),
        ("a", "b", "some"),
        ("a, b", "b, a", "some"),
        ("a, b=1", "a", "some"),
        ("a, b=1", "a, c=1, b=1", "some"),
        ("a, b", "a, *, b", "some"),
        ("*args", "a=1, b=1", "some"),
        ("**kwargs", "a=1", "some"),
    ],
)
def test_signatures_are_compared_by_the_calls_that_they_take(old, new, expected):
    assert (
        reach(manifest_of(function_with(old)), manifest_of(function_with(f"self, {new}"), bind=True))
        == expected
    )


class Node(pydantic.BaseModel):
    children: list[Node] = []


class NamedNode(pydantic.BaseModel):
    title: str
    children: list[NamedNode] = []


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({"currency": (str, "EUR")}, None),
        ({"id": (int | str, ...)}, None),
        ({"id": (float, pydantic.Field(description="The id"))}, None),
        ({"currency": (str, ...)}, "all"),
        ({"tree": (NamedNode, ...)}, "all"),
        ({"id": (str, ...)}, "some"),
        ({"id": (int, pydantic.Field(gt=0))}, "some"),
        ({"__validators__": {"check": pydantic.field_validator("id")(lambda value: value)}}, "some"),
    ],
)
def test_models_may_only_widen(fields, expected):
    base = {"id": (int, ...), "tree": (Node, ...)}
    old, new = (manifest_of(taking(**each), bind=True, pydantic=True) for each in (base, base | fields))
    assert reach(old, new) == expected


@pytest.mark.parametrize(
    ("field", "validates", "expected"),
    [("comment", True, "some"), ("note", False, "some"), ("id", True, None)],
)
def test_call_that_is_accepted_but_misread_is_not_safe(field, validates, expected):
    old = manifest_of(taking(id=(str, ""), note=(str, "")), bind=True, pydantic=True)
    new = manifest_of(taking(**{"id": (str, ""), field: (str, "")}), bind=True, pydantic=validates)
    assert reach(old, new) == expected


def settings(task=None, **app) -> Manifest:
    contract = TaskContract(parameters=(), **(task or {}))
    return Manifest(tasks={"bill": contract}, **{"content_types": ("application/json",), **app})


SEALED = {"is_encrypted": True}


@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        (settings(), settings(SEALED, keys=("a",)), "all"),
        (settings(), settings(SEALED, keys=("a",), accepts_unprotected=True), None),
        (settings(SEALED, keys=("a",)), settings(SEALED, keys=("b", "a")), None),
        (settings(SEALED, keys=("a",)), settings(SEALED, keys=("b",)), "all"),
        (settings(SEALED, keys=("b", "a")), settings(SEALED, keys=("b",)), "older"),
        (settings(), settings(senders={"web": ("k", ("*",))}), "all"),
        (settings(senders={"web": ("k", ("*",))}), settings(senders={"web": ("k", ("mail",))}), "some"),
        (settings({"is_pickled": True}), settings(), "all"),
        (settings(), settings(content_types=("application/x-msgpack",)), "all"),
        (settings({"former_names": ("charge",)}), settings(), "older"),
    ],
)
def test_message_settings_are_compared(old, new, expected):
    assert reach(old, new) == expected


def test_stored_call_is_validated_with_the_settings_of_its_task():
    task = app_with(
        taking(id=(int, ...)), bind=True, pydantic=True, pydantic_strict=True, autoretry_for=(OSError,)
    ).tasks["bill"]

    assert argument_mismatch(task, [{"id": 1}], {}) is None
    assert argument_mismatch(task, [{"id": "1"}], {}) == "Order.id fails validation (int_type)"


def test_base_class_that_may_change_the_arguments_gives_a_doubt_and_no_error():
    class Tenant(Task):
        def __call__(self, *args, tenant=None, **kwargs):
            return super().__call__(*args, **kwargs)

    task = app_with(function_with("order"), base=Tenant).tasks["bill"]

    assert argument_mismatch(task, [1], {"tenant": 2}) is None
    assert "tenant" in argument_doubt(task, [1], {"tenant": 2})
    assert argument_doubt(task, [1], {}) is None


def test_rollback_makes_the_earlier_release_current_again(tmp_path, monkeypatch):
    plan = Plan(folder=tmp_path)
    for name in "a", "a", "b", "a":
        monkeypatch.setenv("CELERIAC_RELEASE", name)
        assert record_release(plan, app_with(function_with(name)))

    assert [(each.name, each.replaced_at is None) for each in read_releases(plan)] == [
        ("a", True),
        ("b", False),
    ]
