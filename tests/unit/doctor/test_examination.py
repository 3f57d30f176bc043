"""Running the doctor: deadlines, failing rules, rule selection and the reference page."""

import gc
import subprocess
import sys
import threading
import time
import weakref
from pathlib import Path
from unittest.mock import Mock

import pytest

from celeriac.cli.doctor import print_findings
from celeriac.doctor import run_rules, select_rules
from celeriac.doctor.finding import DoctorRule
from celeriac.doctor.readings.snapshot import LazyBackgroundReading, ReadingUnavailable
from celeriac.doctor.rules import RULES
from celeriac.errors import CommandError
from celeriac.plan import Plan
from celeriac.runtime import System


def test_hanging_reading_times_out(time_budget):
    never = threading.Event()
    look = LazyBackgroundReading("frozen", never.wait, within_s=0.2)
    began = time.monotonic()
    with pytest.raises(ReadingUnavailable, match="frozen") as gap:
        look.result()
    time_budget(time.monotonic() - began, 5)
    assert gap.value.why == "no answer within 0.2s"
    never.set()


def test_reading_is_cached_and_its_error_is_redacted():
    taken = []
    look = LazyBackgroundReading("once", lambda: taken.append(1) or len(taken), within_s=60)
    assert (look.result(), look.result()) == (1, 1)

    def refused():
        raise OSError("cannot reach redis://ann:secret@host")

    with pytest.raises(ReadingUnavailable) as gap:
        LazyBackgroundReading("refused", refused, within_s=60).result()
    assert gap.value.why == "cannot reach redis://ann:***@host"


def test_readings_are_freed_without_garbage_collection(tmp_path):
    readings = []

    def judge(snapshot):
        readings.append(weakref.ref(snapshot.activity))
        return ()

    rule = DoctorRule(code="DOC-999", name="reader", level="trouble", reads=(), judge=judge)
    gc.disable()
    try:
        run_rules(System.loaded(Plan(name="shop", folder=tmp_path), None), rules=(rule,))
        assert readings[0]() is None
    finally:
        gc.enable()


def test_failing_rule_does_not_affect_the_others(tmp_path, capsys):
    def broken(_snapshot):
        raise ZeroDivisionError("by zero")
        yield

    rule = DoctorRule(code="DOC-999", name="broken", level="trouble", reads=(), judge=broken)
    plan = Plan(name="shop", folder=tmp_path)
    examined = run_rules(System.loaded(plan, None), rules=(rule, *select_rules(["broker-away"])))
    assert [(it.rule, it.why) for it in examined.unjudged] == [("broken", "ZeroDivisionError: by zero")]
    assert examined.judged == 1
    assert examined.is_healthy
    print_findings(examined)
    summary = capsys.readouterr().out.splitlines()[-1]
    assert summary.startswith("incomplete, 1 rule could not be checked (1 rules checked")


def test_rules_are_selected_by_code_or_name_and_typos_get_a_suggestion():
    assert [rule.name for rule in select_rules(["DOC-202", "disk"])] == ["disk", "queue-unread"]
    assert select_rules([]) == RULES
    with pytest.raises(CommandError, match="UP-060") as slip:
        select_rules(["queue-unraed"])
    assert slip.value.fix == 'write "queue-unread"'


def test_each_rule_has_a_unique_code_and_name():
    assert len({rule.code for rule in RULES}) == len({rule.name for rule in RULES}) == len(RULES)
    assert [rule.code for rule in RULES] == sorted(rule.code for rule in RULES)
    assert all(rule.about for rule in RULES)


@pytest.mark.full
@pytest.mark.slow
def test_doctor_reference_is_current():
    root = Path(__file__).resolve().parents[3]
    subprocess.run([sys.executable, "scripts/doctor_reference.py", "--check"], cwd=root, check=True)


def test_rabbitmq_rules_are_not_counted_as_checked_without_the_management_api(tmp_path) -> None:
    plan = Plan(name="shop", folder=tmp_path, broker="amqp://127.0.0.1:1//")
    rules = select_rules(["rabbitmq-alarm", "queue-expires", "policy-discards"])
    examined = run_rules(System(plan, pytest.fail), rules=rules, within_s=60)
    assert (examined.judged, ["broker_api" in rule.why for rule in examined.unjudged]) == (0, [True] * 3)


@pytest.mark.full
@pytest.mark.slow
def test_broker_client_is_imported_before_the_readings_start():
    program = """
import sys
from celeriac.doctor.readings.snapshot import SystemSnapshot
from celeriac.runtime import System
from celeriac.plan import Plan
SystemSnapshot(System(Plan(broker="redis://127.0.0.1:1/0"))).start_readings([])
assert {"kombu.transport.virtual.exchange", "celeriac.transports.redis.channel"} <= sys.modules.keys()
assert "celeriac.transports.redis.admin" in sys.modules
"""
    subprocess.run([sys.executable, "-c", program], check=True)


@pytest.mark.parametrize(
    "error", [SystemError("AST constructor recursion depth mismatch"), ImportError("cannot import name")]
)
def test_reading_is_repeated_after_an_interpreter_error(error):
    read = Mock(side_effect=[error, 7])
    assert LazyBackgroundReading("holders", read, within_s=60).result() == 7
