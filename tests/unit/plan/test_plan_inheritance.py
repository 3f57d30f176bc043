"""What a narrower `[tasks]` entry takes from broader ones and from the code."""

import copy
import pickle
import tomllib
from datetime import timedelta
from pathlib import Path

import pytest

from celeriac.errors import PlanError
from celeriac.plan import Plan, Policy, Retry, TaskResults, Unique, check, policy_for
from celeriac.plan.check import check_code_with_entries, check_inheritance
from celeriac.plan.inheritance import Statement
from celeriac.plan.reading import plan_from_mapping
from celeriac.plan.tables.partial import written_settings

ORDERED = '[tasks."bank.*"]\nkey = "account"\nconcurrency = 1\nordered = true\n'


def read(text: str) -> Plan:
    return plan_from_mapping(tomllib.loads(text), Path(), {})


def with_code(plan: Plan, task: str, declared: Policy) -> Policy:
    return plan.entries.combine(task, [Statement(written_settings(declared))]).policy


def errors_in(text: str) -> list[PlanError]:
    with pytest.raises(PlanError) as raised:
        read(text)
    return list(raised.value.problems)


def test_each_setting_comes_from_the_narrowest_entry_that_names_it():
    plan = read("""
        [tasks."bank.withdraw"]
        time_limit = "1m"
        [tasks."*"]
        priority = 1
        dead_letter = false
        [tasks."bank.*"]
        priority = 0
    """)
    assert policy_for(plan, "bank.withdraw") == Policy(
        time_limit=timedelta(minutes=1), priority=0, dead_letter=False
    )


def test_retry_is_inherited_key_by_key_even_if_a_key_has_its_default_value():
    plan = read("""
        [tasks."*"]
        retry = { limit = 9, jitter = false, cap = "9s" }
        [tasks.a]
        retry = { limit = 3, jitter = true }
        [tasks.b]
        retry = { limit = "unlimited" }
    """)
    declared = Policy(retry=Retry(limit=5, on=("OSError",)))
    cap = timedelta(seconds=9)
    assert with_code(plan, "a", declared).retry == Retry(limit=3, cap=cap, on=("OSError",))
    assert policy_for(plan, "b").retry == Retry(limit=None, jitter=False, cap=cap)


@pytest.mark.parametrize(
    "duplicate", [copy.copy, copy.deepcopy, lambda plan: pickle.loads(pickle.dumps(plan))]
)
def test_a_copy_of_a_plan_inherits_the_same_settings(duplicate):
    broad = Policy(retry=Retry(limit=9), rate="1/s", results=TaskResults(ignore=False))
    narrow = Policy(retry=Retry(jitter=False), rate=False, results=TaskResults(compression="gzip"))
    plan = duplicate(Plan(tasks={"*": broad, "a": narrow}))
    assert policy_for(plan, "a") == Policy(
        retry=Retry(limit=9, jitter=False), results=TaskResults(ignore=False, compression="gzip")
    )


def test_false_switches_off_a_setting_of_an_entry_or_of_the_code():
    plan = read("""
        [tasks."*"]
        concurrency = 2
        rates = { tokens = "9/s", requests = "1/s" }
        [tasks.ab]
        retry = false
        concurrency = false
        rates = { requests = false }
    """)
    assert with_code(plan, "ab", Policy(retry=Retry())) == Policy(rates={"tokens": "9/s"})


def test_the_position_of_another_key_is_not_inherited():
    plan = read(
        ORDERED + 'key_position = 1\n[tasks."bank.a"]\nkey = "iban"\n[tasks."bank.b"]\nkey = "account.id"'
    )
    assert policy_for(plan, "bank.a").key_position is None
    assert policy_for(plan, "bank.b").key_position == 1


def test_a_former_name_has_the_policy_of_the_current_one():
    plan = read(ORDERED + '[tasks."bank.pay"]\nformer_names = ["old.pay"]\n[tasks."old.*"]\npriority = 1')
    assert policy_for(plan, "old.pay") == policy_for(plan, "bank.pay")
    assert policy_for(plan, "old.pay").ordered


def test_a_limit_is_counted_under_the_entry_that_declares_it():
    plan = read(ORDERED + '[tasks."bank.a"]\nrate = "1/s"\n[tasks."bank.b"]\nconcurrency = 1')
    assert plan.entries.counting_entry("bank.a", "concurrency") == "bank.*"
    assert plan.entries.counting_entry("bank.a", "rate") == "bank.a"
    assert plan.entries.counting_entry("bank.b", "concurrency") == "bank.b"
    assert plan.entries.limits["bank.a"] == Policy(key="account", rate="1/s")


def test_an_entry_that_adds_a_key_to_a_limit_counts_it_itself():
    plan = read('[tasks."*"]\nconcurrency = 2\n[tasks.a]\nkey = "x"\n[tasks.b]\npriority = 1')
    assert plan.entries.counting_entry("a", "concurrency") == "a"
    assert list(plan.entries.limits) == ["*", "a"]


@pytest.mark.parametrize(
    "line", ['unique = { until = "1h" }', 'debounce = { quiet = "5s" }', "batch = { size = 10 }"]
)
def test_a_narrower_entry_must_repeat_merging_or_switch_it_off(line):
    setting = line.partition(" ")[0]
    text = f'[tasks."a.*"]\nkey = "x"\n{line}\n[tasks."a.b"]\npriority = 1\n'
    (error,) = errors_in(text)
    assert error.code == "PLAN-725"
    assert error.fix == f"add {line} if it does, or {setting} = false if it does not"
    assert getattr(policy_for(read(text + line), "a.b"), setting) is not None
    assert getattr(policy_for(read(f"{text}{setting} = false"), "a.b"), setting) is None


def test_merging_in_the_code_needs_no_repetition():
    plan = read('[tasks."*"]\npriority = 1\n[tasks.a]\npriority = 2')
    assert with_code(plan, "a", Policy(unique=Unique())).unique == Unique()


def test_globs_that_only_overlap_are_refused_once_a_task_matches_both():
    plan = read('[tasks."*.sync"]\nunique = {}\n[tasks."crm.*"]\npriority = 1')
    assert check_inheritance(plan, ["crm.send", "mail.sync"]) == []
    assert [error.code for error in check_inheritance(plan, ["crm.sync"])] == ["PLAN-725"]


def test_tasks_that_share_a_limit_cannot_differ_in_their_order():
    text = ORDERED + '[tasks."bank.report"]\nordered = false\n'
    assert [error.code for error in errors_in(text)] == ["PLAN-726"]
    assert check(read(text + "concurrency = 1")) == []
    assert check(read(text + "concurrency = 4")) == []


def test_rates_of_a_key_cannot_come_from_two_entries():
    text = '[tasks."a.*"]\nkey = "x"\nrate = "1/s"\n[tasks."a.b"]\nrates = { tokens = "9/s" }\n'
    (error,) = errors_in(text)
    assert error.code == "PLAN-727"
    assert 'rates = { tokens = "9/s" } and rate = "1/s"' in error.fix
    assert check(read(text + 'rate = "1/s"')) == []


def test_a_conflict_with_an_inherited_setting_names_its_entry_and_the_line_to_write():
    (error,) = errors_in(ORDERED + '[tasks."bank.report"]\nconcurrency = false')
    assert error.code == "PLAN-211"
    assert error.fix.endswith('inherits ordered from "bank.*", unless you add ordered = false')


def test_a_mistake_is_reported_only_for_the_entry_that_has_it():
    (error,) = errors_in('[tasks."a.b"]\npriority = 1\n[tasks."a.*"]\nqueue = "missing"')
    assert (error.code, error.at) == ("PLAN-023", 'Plan.tasks["a.*"].queue')


def test_a_key_that_only_narrower_entries_use_is_not_reported_as_unused():
    assert check(read('[tasks."a.*"]\nkey = "x"\n[tasks."a.b"]\nconcurrency = 1')) == []


RENAMED = '[tasks."pay.charge"]\nformer_names = ["bill.charge"]\n'


def errors_of_rename(text: str) -> list[PlanError]:
    return check_code_with_entries(read(text), {"pay.charge": ()})


@pytest.mark.parametrize("broadest", ["", '[tasks."*"]\nconcurrency = 9\n'])
@pytest.mark.parametrize("line", ["concurrency = 1", 'rate = "1/s"', "unique = {}"])
def test_a_renamed_task_must_repeat_the_limits_of_a_glob_that_it_leaves(broadest, line):
    setting = line.partition(" ")[0]
    text = f'{broadest}[tasks."bill.*"]\npriority = 1\n{line}\n{RENAMED}'
    (error,) = errors_of_rename(text)
    assert error.code == "PLAN-940"
    assert f'add {line} to [tasks."pay.charge"]' in error.fix
    assert errors_of_rename(text + line) == errors_of_rename(f"{text}{setting} = false") == []


def test_a_renamed_task_may_get_its_limits_from_another_glob():
    globs = '[tasks."bill.*"]\nconcurrency = 1\n[tasks."pay.*"]\nconcurrency = 2\n'
    assert errors_of_rename(globs + RENAMED) == []


def test_a_rename_in_the_code_does_not_drop_encryption():
    plan = Plan(tasks={"bill.*": Policy(encrypt=True)})
    renamed = {"former_names": ("bill.charge",)}
    assert plan.entries.combine("pay.charge", [Statement(renamed)]).policy.encrypt
    (error,) = check_code_with_entries(plan, {"pay.charge": [Statement(renamed)]})
    assert (error.code, error.at) == ("PLAN-940", 'Plan.tasks["bill.*"].encrypt')
    assert check_code_with_entries(plan, {"pay.charge": [Statement(renamed | {"encrypt": True})]}) == []


def test_code_cannot_leave_the_order_of_a_shared_limit():
    errors = check_code_with_entries(read(ORDERED), {"bank.report": [Statement({"ordered": False})]})
    assert [error.code for error in errors] == ["PLAN-726"]
