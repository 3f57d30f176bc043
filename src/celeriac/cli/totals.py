"""Recognition of the rows of totals that spreadsheets and reports add to a table."""

import re
from collections.abc import Iterator, Sequence
from decimal import Decimal
from typing import NamedTuple

from celeriac.cli import notations

_LABEL = re.compile(
    r"((grand |sub-?)?(totals?|totale|totaal)|sum|suma|somme|(zwischen)?summe|gesamt(summe|betrag|ergebnis)?"
    r"|итого|合计|合計)\b( \(.*\))?[\W\d]*",
    re.IGNORECASE,
)
#: The last line that SQL clients print.
_ROW_COUNT = re.compile(r"\(\d+ rows?( affected)?\)")
#: Without a label, a sum of fewer rows is too often a coincidence.
_UNLABELLED_PARTS_MIN = 3
_EXACT = Decimal("0.005")
#: The largest share of a total that rounding may explain. Otherwise most small whole numbers would add up.
_ROUNDING_MAX = Decimal("0.02")


class Total(NamedTuple):
    """A row that resembles a total. "Suma" can also be a name, so only its numbers can confirm that."""

    position: int
    is_confirmed: bool


def find_totals(rows: Sequence[Sequence[str]]) -> Iterator[Total]:
    """Yield the first row that resembles a subtotal, and the last row if it resembles a total."""
    if len(rows) < 2:
        return
    *above, last = rows
    for index, cells in enumerate(above[1:], 1):
        if _LABEL.fullmatch(_first_text(cells)) and has_new_gap(cells, [rows[index - 1]]):
            yield Total(index, is_confirmed=_adds_up(rows[: index + 1], may_be_rounded=True))
            break
    if _ROW_COUNT.fullmatch(_first_text(last)):
        yield Total(len(above), is_confirmed=True)
    elif _LABEL.fullmatch(_first_text(last)):
        yield Total(len(above), is_confirmed=_adds_up(rows, may_be_rounded=True))
    elif has_new_gap(last, above) and _adds_up(rows):
        yield Total(len(above), is_confirmed=len(above) >= _UNLABELLED_PARTS_MIN)


def has_new_gap(cells: Sequence[str], other_rows: Sequence[Sequence[str]]) -> bool:
    """Return whether a row leaves a column empty that the other rows all fill."""
    return any(all(others) and not cell for cell, *others in zip(cells, *other_rows, strict=False))


def _first_text(cells: Sequence[str]) -> str:
    return next(filter(None, cells), "")


def _adds_up(rows: Sequence[Sequence[str]], *, may_be_rounded: bool = False) -> bool:
    return any(_ends_with_sum(column, may_be_rounded=may_be_rounded) for column in zip(*rows, strict=False))


def _rounding_error(parts: Sequence[Decimal], total: Decimal) -> Decimal:
    """Return how far a total can be from the sum of its parts, if a spreadsheet has rounded each cell for display."""
    exponents = [int(number.as_tuple().exponent) for number in (*parts, total) if number]
    last_digits = sum(Decimal(1).scaleb(exponent) for exponent in exponents)
    return min(Decimal(last_digits) / 2, abs(total) * _ROUNDING_MAX)


def _ends_with_sum(column: Sequence[str], *, may_be_rounded: bool) -> bool:
    texts = [notations.strip_amount(text) for text in column]
    if texts in (["1", "2", "3"], ["0", "1", "2", "3"]):
        return False  # These number the rows.
    for mark in notations.decimal_marks(texts):
        try:
            *parts, last = (Decimal(notations.ungroup(text, mark).replace(",", ".") or 0) for text in texts)
            if not last or last in parts:
                continue
            difference = abs(sum(parts) - last)
            if difference < _EXACT:
                return True
            if may_be_rounded and difference.is_finite() and difference <= _rounding_error(parts, last):
                return True
        except ArithmeticError:  # The column has text.
            return False
    return False
