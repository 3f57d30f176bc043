"""What `celeriac up` runs: --only and --scale over the plan."""

import logging
from unittest.mock import Mock

import pytest

from celeriac.cli import up
from celeriac.cli.up import apply_scale_options, select_processes
from celeriac.errors import CommandError
from celeriac.plan import Plan, Pool, Queue

PLAN = Plan(
    queues={"default": Queue()},
    pools={"web": Pool(queues=("default",)), "batch": Pool(queues=("default",), replicas=2)},
)


def names(plan, only=()):
    return [process.name for process in select_processes(plan, only)]


def test_all_processes_run_by_default():
    assert names(PLAN) == ["web-1", "batch-1", "batch-2", "recorder"]


def test_only_takes_pools_and_services():
    assert names(PLAN, ["batch"]) == ["batch-1", "batch-2"]
    assert names(PLAN, ["web", "recorder"]) == ["web-1", "recorder"]


def test_only_of_an_unknown_pool_names_the_nearest():
    with pytest.raises(CommandError) as refused:
        select_processes(PLAN, ["bacth"])
    assert refused.value.fix == 'write "batch"'
    assert "recorder" in refused.value.known


def test_scale_wins_over_the_plans_replicas():
    assert names(apply_scale_options(PLAN, ["web=3", "batch=0"])) == ["web-1", "web-2", "web-3", "recorder"]


@pytest.mark.parametrize("text", ["web", "web=", "web=x", "web=-1", "web=1.5", "web=100000", "=3"])
def test_a_scale_that_cannot_be_read_is_refused(text):
    with pytest.raises(CommandError):
        apply_scale_options(PLAN, [text])


def test_empty_process_selection_is_rejected():
    with pytest.raises(CommandError) as refused:
        select_processes(apply_scale_options(PLAN, ["web=0"]), ["web"])
    assert refused.value.code in {"UP-011", "UP-012"}


def test_unforeseen_error_does_not_end_the_check_for_a_beat(monkeypatch, caplog):
    selection = up._ProcessSelection(None, (), (), adds_console=False)
    selection.plan = Plan()
    monkeypatch.setattr(up, "_needs_beat", Mock(side_effect=[ImportError("upgraded in place"), True]))
    monkeypatch.setattr(logging.getLogger("celeriac.supervise"), "propagate", True)
    assert selection.find_needed_beat(selection.plan) is None
    assert "upgraded in place" in caplog.text
    assert selection.find_needed_beat(selection.plan).kind == "beat"
