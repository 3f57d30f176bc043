"""Every filter excludes tasks in every source, and a condition that nothing evaluates is refused."""

import time

import pytest

from applications.console import app_of, keep, letter, made_in, record
from celeriac.control.listing.filters import FILTERS, TaskQuery, filters_of, to_task_query
from celeriac.control.listing.search import open_search
from celeriac.errors import RecordsError
from celeriac.pending import TaskFilter
from celeriac.pending.states import LIFECYCLE
from celeriac.plan import Records
from celeriac.records import Description, LetterFilter, Run, RunEvent, RunFilter
from celeriac.records.conditions import letter_filter_to_sql, run_filter_to_sql
from celeriac.runtime import System

#: For each filter, a value that none of the tasks has. Flags and keys of other tasks are tested below.
ABSENT = {
    "q": "nowhere",
    "task": "other.*",
    "state": ("blocked",),
    "queue": "other",
    "worker": "other-*",
    "tag": "other",
    "group": "other",
    "key": "other",
    "interrupted": True,
    "since": 4e9,
    "until": 1.0,
    "slow": 60.0,
    "blocked": "rate",
    "chord": "other",
}


@pytest.mark.full
def test_each_filter_excludes_waiting_dead_and_finished_tasks(tmp_path):
    plan = made_in(tmp_path, records=Records())
    app = app_of(plan)
    app.send_task("shop.other", task_id="ready")
    app.send_task("shop.other", task_id="later", countdown=3600)
    app.send_task("shop.other", task_id="keyed", headers={"celeriac-key": "acme"})
    keep(plan, letter(task_id="dead"))
    done = (RunEvent(time.time(), "succeeded", "web-1@host"),)
    record(plan, Run(task_id="done", history=done, description=Description(True, 1.0, "shop.other", "low")))
    everything = ("dead", "done", "keyed", "later", "ready")
    left = dict.fromkeys(ABSENT, ()) | {"errors": ("dead",), "samekey": ("keyed",)}
    values = ABSENT | {"errors": True, "samekey": "keyed"}

    with open_search(System.loaded(plan, app)) as search:

        def selected(**fields):
            listed = [it.id for it in search.search_page(TaskQuery(**fields), 50).tasks]
            acted_on = {
                task_id
                for states in (LIFECYCLE, ["dead"])
                for ids in (None, everything)
                for task_id in search.matching_ids(TaskQuery(**fields, ids=ids), states)[0]
            }
            return tuple(sorted({*listed, *acted_on}))

        assert selected() == everything
        assert {it.name: selected(**{it.field: values[it.name]}) for it in FILTERS} == left


@pytest.mark.parametrize(
    ("kind", "evaluate"),
    [
        (TaskQuery, filters_of),
        (RunFilter, to_task_query),
        (RunFilter, lambda wanted: run_filter_to_sql(wanted, "sqlite")),
        (LetterFilter, lambda wanted: letter_filter_to_sql(wanted, "sqlite")),
    ],
)
def test_condition_without_an_entry_is_refused(kind, evaluate):
    class Extended(kind, frozen=True, kw_only=True):
        attempts: int | None = None

    evaluate(Extended())
    with pytest.raises(RecordsError, match='"attempts" cannot be evaluated'):
        evaluate(Extended(attempts=0))


def test_every_condition_of_a_pending_store_excludes_a_task():
    absent = {"ids": frozenset(), "task": "other", "sent_after": 9.0, "sent_before": 1.0, "spared": {"id"}}
    assert TaskFilter().matches("id", "task", 5.0)
    for name in set(TaskFilter._fields) - {"assumed_sent"}:
        assert not TaskFilter(**{name: absent[name]}).matches("id", "task", 5.0)


@pytest.mark.parametrize("flag", [it.name for it in FILTERS if it.kind == "flag"])
def test_flag_that_is_off_does_not_select_every_task(console, flag):
    client = console()
    app_of(client.plan).send_task("shop.other")
    response = client.post("/tasks/cancel", json={flag: False})
    assert (response.status_code, "CONSOLE-047" in response.text) == (400, True)


@pytest.mark.parametrize("name", ["q", "task", "worker"])
def test_longest_search_works_and_a_longer_one_is_refused(console, name):
    client = console(records=Records())
    done = (RunEvent(time.time(), "succeeded", "web-1@host"),)
    record(
        client.plan,
        Run(task_id="done", history=done, description=Description(True, 1.0, "shop.other", "low")),
    )
    assert client.get("/tasks", params={name: "%" * 5_000 + "€" * 4_990}).status_code == 200
    response = client.get("/tasks", params={name: "x" * 50_001})
    assert (response.status_code, "RECORD-016" in response.text) == (400, True)
