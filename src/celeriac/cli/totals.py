"""Recognition of the rows of totals that spreadsheets and reports add to a table."""

from __future__ import annotations

import re
from collections.abc import Sequence
from decimal import Decimal

from celeriac.cli import notations

_LABEL = re.compile(
    r"((grand |sub-?)?(totals?|totale|totaal)|sum|suma|somme|(zwischen)?summe|gesamt\w*|итого|合计|合計)"
    r"( \(.*\))?[\W\d]*|\(\d+ rows?( affected)?\)",
    re.IGNORECASE,
)


def find_total(rows: Sequence[Sequence[str]]) -> int | None:
    """Return the index of the first row that looks like a total of the rows above it, or None."""
    for index, cells in enumerate(rows[1:], 1):
        has_label = _LABEL.fullmatch(next(filter(None, cells), ""))
        if has_label and (index == len(rows) - 1 or _has_new_gap(cells, rows[index - 1 : index])):
            return index
    if len(rows) < 3:
        return None
    # The label may be missing, or in another language. Without a gap, the ids 1, 2 and 3 would look like a sum.
    *above, last = rows
    if _has_new_gap(last, above) and any(map(_ends_with_sum, zip(*rows, strict=False))):
        return len(above)
    return None


def _has_new_gap(cells: Sequence[str], above: Sequence[Sequence[str]]) -> bool:
    """Return whether a row leaves a column empty that the rows above it all fill."""
    return any(all(others) and not cell for cell, *others in zip(cells, *above, strict=False))


def _ends_with_sum(column: Sequence[str]) -> bool:
    texts = [notations.strip_amount(text) for text in column]
    for mark in notations.decimal_marks(texts):
        try:
            *parts, last = (Decimal(notations.ungroup(text, mark).replace(",", ".") or 0) for text in texts)
            if last and last not in parts and abs(sum(parts) - last) < Decimal("0.005"):
                return True
        except ArithmeticError:  # The column has text.
            return False
    return False
