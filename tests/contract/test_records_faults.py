"""Grouping of dead letters into faults, and the audit log, on SQLite and PostgreSQL."""

import pytest
from msgspec.structs import replace

from celeriac.records import AuditEntry, AuditLog, DeadLetterStore, Letter, LetterFilter, fault_id
from celeriac.system.clock import Clock

NOW = 10_000.0
LETTER = Letter(
    id="a",
    reason="failed",
    queue="low",
    died_at=NOW - 10,
    body=b"{}",
    task="shop.import_row",
    exception="builtins.KeyError",
    message="'sku'",
)


@pytest.fixture
def records(records_url):
    records = DeadLetterStore(records_url, clock=Clock(wall=lambda: NOW))
    yield records
    records.close()


def test_dead_letters_are_grouped_by_error_newest_first(records):
    records.insert_letters(
        [
            LETTER,
            replace(LETTER, id="b", died_at=NOW - 3700),
            replace(LETTER, id="c", died_at=NOW - 5, message="'price'"),
        ]
    )
    faults, number = records.failure_groups(("waiting",), steps=2, step_s=3600)
    assert number == 2
    assert [(it.message, it.letters, it.steps) for it in faults] == [
        ("'price'", 1, (0, 1)),
        ("'sku'", 2, (1, 1)),
    ]
    assert (faults[1].first_died_at, faults[1].last_died_at, faults[1].letter) == (NOW - 3700, NOW - 10, "a")
    assert records.ids(LetterFilter(fault=faults[1].id)) == ["b", "a"]


def test_fault_disappears_when_its_dead_letters_are_settled(records):
    records.insert_letters([LETTER])
    records.discard("a")
    assert records.failure_groups(("waiting", "replaying")) == ([], 0)
    assert records.failure_groups(("discarded",))[1] == 1


@pytest.mark.parametrize(
    ("one", "other", "is_same"),
    [
        ("'sku'", "'price'", False),
        ("no user 12 at 10:31", "no user 4711 at 9:05", True),
        ("no file '/tmp/a b.csv'", "no file '/tmp/c d.csv'", True),
        ("order 1f0c-77ab is gone", "order 9b21-03cd is gone", True),
        ("first\nlocals: 1", "first\nlocals: other", True),
        ("timed out", "refused", False),
    ],
)
def test_fault_id_ignores_numbers_ids_and_paths(one, other, is_same):
    assert (fault_id("failed", "t", "E", one) == fault_id("failed", "t", "E", other)) is is_same


def failure(name, *, folder="/srv/1/shop", line=7, code="bank.charge(name)", library="send"):
    traceback = (
        f'  File "{folder}/pay.py", line {line}, in pay\n    {code}\n'
        f'  File "/usr/lib/python3/dist-packages/bank.py", line 3, in {library}\n    raise error\n'
    )
    return replace(LETTER, id=name, message=f"{name} has no card", traceback=traceback)


def test_one_line_of_the_application_is_one_group(records):
    records.insert_letters(
        [
            failure("acme"),
            failure("bolt", folder="/srv/2/shop", line=90),
            failure("core", folder="/opt/venv/site-packages/shop", library="connect"),
            failure("dyne", code="bank.refund(name)"),
        ]
    )
    refunds, charges = sorted(records.failure_groups(("waiting",))[0], key=lambda it: it.letters)
    assert [(it.letters, it.has_other_messages) for it in (refunds, charges)] == [(1, False), (3, True)]
    counted = records.count_messages(LetterFilter(fault=charges.id), 10)
    assert {letter.id: count for letter, count in counted} == {"acme": 1, "bolt": 1, "core": 1}


def test_id_that_was_derived_from_a_message_still_selects_its_letters(records):
    earlier = replace(failure("acme"), id="earlier", traceback=None)
    records.insert_letters([earlier, failure("acme"), failure("bolt")])
    wanted = LetterFilter(fault=fault_id("failed", earlier.task, earlier.exception, earlier.message))
    assert records.ids(wanted) == ["earlier"]
    records.discard("earlier")
    assert (set(records.ids(wanted)), records.count(wanted)) == ({"earlier", "acme"}, 2)
    assert records.ids(replace(wanted, states=("waiting",))) == ["acme"]
    assert records.ids(replace(wanted, states=("discarded",))) == ["earlier"]


def test_audit_log_is_paged_newest_first(records_url):
    log = AuditLog(records_url)
    lines = [
        AuditEntry(at=float(at), who="ann", via="cli", verb="replay", about="letter a", outcome="done")
        for at in range(5)
    ]
    for line in lines:
        log.add_entry(line)
    log.add_entry(
        AuditEntry(
            at=9.0, who="bo\x00b", via="console", verb="purge", about="x" * 9000, outcome="", failed=True
        )
    )
    newest = log.find(limit=3)
    assert [it.at for it in newest] == [9.0, 4.0, 3.0]
    assert newest[0].failed
    assert log.find(before=newest[-1].id, who="ann") == lines[2::-1]
    log.close()
