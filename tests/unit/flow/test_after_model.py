"""Tasks that run after others or after an event, against a model, on the embedded broker and without a worker."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

import celeriac
from celeriac import Plan, create_app
from celeriac.message import wire
from support.messages import take_all
from support.waiting import eventually

pytestmark = pytest.mark.typical

#: what is waited for: three tasks and two events, by number
TASKS, EVENTS = range(3), range(3, 5)

_CALLS = st.one_of(
    st.lists(st.sampled_from(TASKS), min_size=1, max_size=3, unique=True),
    st.lists(st.sampled_from(EVENTS), min_size=1, max_size=1),
).map(lambda waits: ("call", tuple(waits)))
_ENDS = st.tuples(st.sampled_from(["SUCCESS", "FAILURE"]), st.sampled_from([*TASKS, *EVENTS]))


@pytest.fixture(scope="module")
def app(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Any]:
    folder: Path = tmp_path_factory.mktemp("after")
    made = create_app(
        Plan(folder=folder, broker=f"sqlite:///{folder}/broker.db", results=f"sqlite:///{folder}/results.db")
    )

    @made.task(name="note", shared=False)
    def note() -> None: ...

    yield made
    made.close()


def outcome(waits: tuple[int, ...], ended: dict[int, str]) -> str | None:
    """Return what becomes of a task that waits for these, one after another: it runs, it fails, or it waits on."""
    for each in waits:
        if each not in ended:
            return None
        if ended[each] == "FAILURE":
            return "fails"
    return "runs"


@settings(
    max_examples=15,
    deadline=None,
    derandomize=True,
    suppress_health_check=[HealthCheck.function_scoped_fixture, HealthCheck.too_slow],
)
@given(steps=st.lists(st.one_of(_CALLS, _ENDS), max_size=12))
@pytest.mark.slow
def test_each_task_is_sent_once_and_only_after_its_dependencies(
    app: Any, steps: list[tuple[str, Any]]
) -> None:
    run = uuid4().hex
    note = app.tasks["note"]
    ended: dict[int, str] = {}
    waiting: dict[str, tuple[int, ...]] = {}
    sent: dict[str, str] = {}

    def look() -> None:
        for message in take_all(app):
            assert message.headers["id"] not in sent
            sent[message.headers["id"]] = "fails" if wire.UNMET in message.headers else "runs"

    def expected() -> dict[str, str]:
        found = {task_id: outcome(waits, ended) for task_id, waits in waiting.items()}
        return {task_id: what for task_id, what in found.items() if what is not None}

    def is_as_expected() -> bool:
        look()
        return sent == expected()

    for what, about in steps:
        if what == "call" and about[0] in EVENTS:
            result = celeriac.wait_for("told", key=f"{run}-{about[0]}", then=note.si())
            waiting[result.id] = about
        elif what == "call":
            result = note.apply_async(after=[f"{run}-{each}" for each in about])
            waiting[result.id] = about
        elif about in ended:
            continue
        elif about in EVENTS:
            ended[about] = "SUCCESS"
            celeriac.tell("told", key=f"{run}-{about}", app=app)
        else:
            ended[about] = what
            app.backend.store_result(f"{run}-{about}", None if what == "SUCCESS" else ValueError("no"), what)
            app.celeriac.flow.outcomes.add_finished_task(f"{run}-{about}", what, has_result=True)
        look()
        assert sent.items() <= expected().items()
    eventually(is_as_expected, within=30)
