"""Every action checks its own permission and writes one audit entry."""

from contextlib import closing

import pytest

from celeriac.control.acting import ROLES, VERBS, Actor, acting_as, audited_action
from celeriac.control.policies import breakers
from celeriac.errors import FlowError, NotAllowed
from celeriac.plan import Breaker, Plan, Policy
from celeriac.plan.rules import console as plan_rules
from celeriac.records import AuditLog
from celeriac.runtime import System


@pytest.fixture
def plan(tmp_path):
    return Plan(folder=tmp_path, tasks={"shop.*": Policy(breaker=Breaker(name="partner"))})


def lines(plan):
    with closing(AuditLog(plan.state, plan.folder)) as log:
        return [(it.who, it.via, it.verb, it.about, it.outcome, it.failed) for it in log.find()]


def test_action_writes_an_audit_entry(plan):
    with acting_as(Actor("ann", "console")):
        breakers.reset_breaker(System(plan), "partner")
    assert lines(plan) == [("ann", "console", "reset", "breaker partner", "done", False)]


def test_denied_action_is_audited(plan):
    with (
        acting_as(Actor("vic", "api", ROLES["viewer"])),
        pytest.raises(NotAllowed, match="vic may not close"),
    ):
        breakers.reset_breaker(System(plan), "partner")
    assert lines(plan)[0][:3] == ("vic", "api", "reset")
    assert lines(plan)[0][-1]


def test_resetting_an_unknown_breaker_is_an_error(plan):
    with pytest.raises(FlowError, match=r'FLOW-016 there is no breaker "partnr"'):
        breakers.reset_breaker(System(plan), "partnr")


def test_nested_actions_write_one_audit_entry(plan):
    with audited_action(plan, "replay", "all") as entry:
        breakers.reset_breaker(System(plan), "partner")
        entry.outcome = "2 letters"
    assert [line[2:] for line in lines(plan)] == [("replay", "all", "2 letters", False)]


def test_failure_is_audited_and_an_audit_error_is_only_logged(plan, caplog):
    with pytest.raises(ZeroDivisionError), audited_action(plan, "purge", "queue a"):
        raise ZeroDivisionError("no")
    assert lines(plan)[0][-2:] == ("ZeroDivisionError: no", True)
    (plan.folder / "file").write_text("")
    with audited_action(Plan(folder=plan.folder, state="sqlite:///file/records.db"), "purge", "queue a"):
        pass
    assert "could not write the audit entry" in caplog.text


def test_every_role_has_known_verbs_only():
    assert all(verbs <= set(VERBS) for verbs in ROLES.values())
    assert set(plan_rules.VERBS) == set(VERBS)
