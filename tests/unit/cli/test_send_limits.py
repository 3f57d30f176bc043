"""`send --from` refuses a file before its first call if any record could not be sent."""

import json
from io import BytesIO

import pytest

from celeriac import Plan, Policy, create_app
from celeriac.cli.parameters import TaskParameters
from celeriac.cli.send_file import read_calls
from celeriac.control.actions.submitting import TaskCall
from celeriac.errors import CeleriacError
from celeriac.plan import Sending


def save(row):
    pass


def read(tmp_path, content: str, name="calls.jsonl", policy=None, **options):
    source = BytesIO(content.encode())
    source.name = name
    plan = Plan(folder=tmp_path, sending=Sending(max_size=20_000), tasks={"save": policy or Policy()})
    with create_app(plan) as app:
        task = app.task(name="save", shared=False, **options)(save)
        return read_calls(app, TaskCall("save", [], {}), TaskParameters(task), source)


def after_small_record(row: object) -> str:
    return '{"row": 1}\n' + json.dumps({"row": row}, ensure_ascii=False)


@pytest.mark.parametrize(
    ("row", "policy", "said"),
    [
        ("x" * 200_000, None, "SEND-006"),
        ("é" * 5000, None, "SEND-006"),
        ("x" * 16_000, Policy(pickle=True), "SEND-006"),
        (json.loads("[" * 399 + "]" * 399), None, "SEND-007"),
        (json.loads("[" * 450 + "]" * 450), None, "nested too deeply"),
    ],
    ids=["large", "large when escaped", "large when pickled", "deep in a message", "deep"],
)
def test_the_error_names_the_line(tmp_path, row, policy, said):
    with pytest.raises(CeleriacError, match=said) as refused:
        read(tmp_path, after_small_record(row), policy=policy)
    assert refused.value.at == "calls.jsonl:2"


def test_a_record_that_fits_when_compressed_is_accepted(tmp_path):
    assert len(read(tmp_path, after_small_record("x" * 200_000), compression="gzip")) == 2


@pytest.mark.parametrize("lines_above", [0, 1, 30])
def test_a_row_with_too_many_columns_is_refused(tmp_path, lines_above):
    with pytest.raises(CeleriacError, match="more than 20,000 columns"):
        read(tmp_path, "row\n" * lines_above + "1," * 30_000, "calls.csv")


def test_an_extra_column_is_skipped_if_every_parameter_has_its_own(tmp_path, capsys):
    (numbered,) = read(tmp_path, "row,colour\n7,red\n", "calls.csv")
    assert numbered.call.kwargs == {"row": 7}
    assert '"colour" is not a parameter of the task, and is ignored' in capsys.readouterr().err


@pytest.mark.parametrize(
    "content",
    ['row,notes\n1,"urgent\n2,\n3,27"\n4,\n', 'notes;row\r\nnew;1\r\n";2\r\n\r\n";3\r\n'],
    ids=["inches", "ditto marks"],
)
def test_stray_quotes_in_a_skipped_column_drop_no_call(tmp_path, content):
    with pytest.raises(CeleriacError, match='"notes" spans lines that could be calls'):
        read(tmp_path, content, "calls.csv")


def test_stray_quotes_in_a_parameter_are_pointed_out(tmp_path, capsys):
    assert len(read(tmp_path, 'notes,row\na,"urgent\nb,27"\nc,x\n', "calls.csv")) == 2
    assert "line 2 is read as one call" in capsys.readouterr().err


def test_note_of_several_lines_is_one_cell(tmp_path, capsys):
    assert len(read(tmp_path, 'row,notes\n1,"ring first\nthen knock"\n2,\n', "calls.csv")) == 2
    assert "spans lines" not in capsys.readouterr().err
