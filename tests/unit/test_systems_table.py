"""The files and tests named in tests/examples/README.md exist."""

import re
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import pytest

from applications.example_renderings import render_example

ROOT = Path(__file__).resolve().parents[2]
PAGE = ROOT / "tests" / "examples" / "README.md"
SIZES = {"S0": 25, "S1": 15, "S2": 17, "S3": 21, "S4": 20}
NAMED = re.compile(r"`([^`]+)`")


class Row(NamedTuple):
    number: str
    what: str
    files: str
    tests: str


def rows() -> Iterator[Row]:
    for line in PAGE.read_text().splitlines():
        if re.match(r"\| S\d\.\d+ \|", line):
            number, what, files, tests = (cell.strip() for cell in line.strip("|").split(" | "))
            yield Row(number, what, files, tests)


def missing(cell: str) -> list[str]:
    """The files and tests a cell names that are not there."""
    gone = []
    for name in NAMED.findall(cell):
        path, _, test = name.partition("::")
        file = ROOT / path
        if generated := re.fullmatch(r"examples/([\w-]+)/deploy/(\w+)/?(.*)", path):
            example, target, inside = generated.groups()
            if not any(Path(each).is_relative_to(inside) for each in render_example(example, target)):
                gone.append(name)
        elif not file.exists() or (test and not re.search(rf"def {re.escape(test)}\(", file.read_text())):
            gone.append(name)
    return gone


def test_the_page_has_every_row_once_and_in_order():
    expected = [f"{system}.{n}" for system, size in SIZES.items() for n in range(1, size + 1)]
    assert [row.number for row in rows()] == expected


@pytest.mark.parametrize("row", list(rows()), ids=lambda row: row.number)
def test_a_row_names_files_and_tests_that_exist(row: Row):
    for cell in (row.files, row.tests):
        assert NAMED.search(cell), f"{row.number} names nothing"
        assert missing(cell) == []


def test_a_name_that_does_not_exist_is_found():
    assert (
        missing("`README.md`, `tests/unit/test_systems_table.py::test_a_name_that_does_not_exist_is_found`")
        == []
    )
    assert missing("`no/such.py`, `README.md::test_nothing`") == ["no/such.py", "README.md::test_nothing"]
