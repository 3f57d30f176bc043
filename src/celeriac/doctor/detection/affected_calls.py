"""Finds what distinguishes failing calls from the other calls of their task, and duplicates and new results.

It compares arguments as the history has them: as text, which may be shortened, and in which strings may be masked.
"""

import re
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from itertools import pairwise
from statistics import median
from typing import Literal, NamedTuple

from celeriac.doctor.detection.metrics import FAILURES, MIN_SCORE, Sample
from celeriac.doctor.readings.floods import TENANT_LIKE
from celeriac.redaction import redacted_values, sanitize_line
from celeriac.units import truncate

#: The text of each argument, by its name or its position from 1. An item of a dict is named like "order.total".
Call = Mapping[str, str]
MIN_CALLS = 8
_MOST, _FEW = 0.8, 0.15
_MAX_DEPTH = 3
_TOKEN = re.compile(r"""'(?:\\.|[^'\\])*'|"(?:\\.|[^"\\])*"|[()\[\]{},]""")
_ITEM = re.compile(r"'([A-Za-z_]\w{0,63})': (.+)", re.DOTALL)
_MASKED_STRING = re.compile(r"'…(\d{1,7})'")
_STRING, _SCALAR = "a string", "a scalar"
_TYPES = {"'": _STRING, '"': _STRING, "[": "a list", "(": "a list", "{": "a dict"}


class Trait(NamedTuple):
    """What the affected calls have in common.

    Attributes:
        summary: A phrase for a title. It contains no value.
        evidence: A clause with the figures.
        value: The value that `evidence` quotes, if any.
    """

    kind: Literal["value", "shape", "size", "duplicates", "result"]
    summary: str
    evidence: str
    value: str = ""


def parse_call(args: str | None, kwargs: str | None) -> Call:
    """Split the text of a call's arguments."""
    call = dict(_named_items(kwargs or "", ""))
    for position, text in enumerate(_split_items(args or ""), 1):
        call[str(position)] = text
        call.update(_named_items(text, f"{position}."))
    return call


def _split_items(text: str) -> list[str]:
    if not text.startswith(("(", "[", "{")):
        return []
    depth, borders = 0, [0]
    for token in _TOKEN.finditer(text):
        depth += (token[0] in "([{") - (token[0] in ")]}")
        if depth == 0 or (depth == 1 and token[0] == ","):
            borders.append(token.start())
    items = (text[start + 1 : end].strip() for start, end in pairwise([*borders, len(text)]))
    return [item for item in items if item not in ("", "...")]


def _named_items(text: str, prefix: str) -> Iterator[tuple[str, str]]:
    if text.startswith("{") and prefix.count(".") < _MAX_DEPTH:
        for item in filter(None, map(_ITEM.fullmatch, _split_items(text))):
            yield prefix + item[1], item[2]
            yield from _named_items(item[2], f"{prefix}{item[1]}.")


def find_trait(affected: Sequence[Call], others: Sequence[Call], *, are_earlier: bool) -> Trait | None:
    """Return the clearest difference between two samples of calls, each in order of time.

    Args:
        affected: The calls that the change affects.
        others: The calls to compare them with.
        are_earlier: Whether the other calls ran before the change, and not beside the affected ones.
    """
    if min(len(affected), len(others)) < MIN_CALLS:
        return None
    names = sorted({*affected[0], *affected[-1], *others[0]}, key=lambda it: (not TENANT_LIKE.search(it), it))
    columns = {
        name: ([call.get(name, "") for call in affected], [call.get(name, "") for call in others])
        for name in names
    }
    # Size comes first, because a large argument pushes the later ones out of a shortened text.
    traits = (
        compare(name, ours, theirs, are_earlier)
        for compare in (_compare_sizes, _compare_types, _compare_values)
        for name, (ours, theirs) in columns.items()
    )
    return next(filter(None, traits), None)


def _contrast(ours: Sequence[bool], theirs: Sequence[bool], are_earlier: bool, having: str) -> str | None:
    """Return the figures for a property that most affected calls have and few others, beyond chance."""
    affected, others = (Sample(len(each), sum(each)) for each in (ours, theirs))
    is_distinct = affected.mean >= _MOST and others.mean <= (2 * _FEW if are_earlier else _FEW)
    if not is_distinct or FAILURES.contrast(others, affected) < MIN_SCORE:
        return None
    return (
        f"{having} in {sum(ours)} of {len(ours)} affected calls, "
        f"and in {sum(theirs)} of {len(theirs)} {'earlier' if are_earlier else 'other'} calls"
    )


def _size(text: str) -> int:
    return len(text) + sum(map(int, _MASKED_STRING.findall(text)))


def _compare_sizes(name: str, ours: list[str], theirs: list[str], are_earlier: bool) -> Trait | None:
    if not (usual := median(map(_size, theirs))):
        return None
    # Celery shortens the text at about 1,000 characters.
    least = max(min(3 * usual, 900), 1.2 * usual, 60)
    one, other = ([_size(text) >= least for text in each] for each in (ours, theirs))
    evidence = _contrast(one, other, are_earlier, f"argument {name} is larger than usual")
    return Trait("size", "with larger arguments", evidence) if evidence else None


def _type_of(text: str) -> str:
    if text in ("", "None"):
        return text or "missing"
    return "empty" if text in ("''", "[]", "{}") else _TYPES.get(text[0], _SCALAR)


def _compare_types(name: str, ours: list[str], theirs: list[str], are_earlier: bool) -> Trait | None:
    ((kind, _),) = Counter(map(_type_of, ours)).most_common(1)
    one, other = ([_type_of(text) == kind for text in each] for each in (ours, theirs))
    having = f"argument {name} is {kind if any(theirs) else 'present'}"
    evidence = _contrast(one, other, are_earlier, having)
    return Trait("shape", f"when {having}", evidence) if evidence else None


def _compare_values(name: str, ours: list[str], theirs: list[str], are_earlier: bool) -> Trait | None:
    ((text, _),) = Counter(ours).most_common(1)
    if are_earlier and _changes_rarely(theirs):
        return None
    value = text.strip("'\"")
    if masked := _MASKED_STRING.fullmatch(text):
        value, shown = "", f"a string of {masked[1]} characters"
    elif "…" in text or _type_of(text) not in (_STRING, _SCALAR):
        return None
    else:
        for part in name.split("."):
            value = redacted_values({part: value})[part]
        value = truncate(sanitize_line(value), 60)
        shown = f'"{value}"'
    one, other = ([it == text for it in each] for each in (ours, theirs))
    evidence = _contrast(one, other, are_earlier, f"argument {name} is {shown}")
    summary = f"for {'certain values' if masked else 'one value'} of argument {name}"
    return Trait("value", summary, evidence, value) if evidence else None


def find_shared_key(
    affected: Mapping[str, int], others: Sequence[int], *, are_earlier: bool
) -> tuple[str, Trait] | None:
    """Return the id of an affected call and a trait, if its key sets these calls apart. Keys are given as digests."""
    if min(len(affected), len(others)) < MIN_CALLS or (are_earlier and _changes_rarely(others)):
        return None
    ((key, _),) = Counter(affected.values()).most_common(1)
    one, other = ([it == key for it in each] for each in (affected.values(), others))
    evidence = _contrast(one, other, are_earlier, "one key is")
    example = next(task_id for task_id, digest in affected.items() if digest == key)
    return (example, Trait("value", "for one key", evidence)) if evidence else None


def _changes_rarely(values: Sequence[object]) -> bool:
    """A date or the id of a batch is the same in all calls for a while, and then changes."""
    return sum(a != b for a, b in pairwise(values)) < len(values) / 3


def find_changed_result(results: Sequence[str], earlier: Sequence[str]) -> Trait | None:
    """Return a trait if calls now return one value that used to be rare. Only an empty value is quoted."""
    if min(len(results), len(earlier)) < MIN_CALLS:
        return None
    ((text, _),) = Counter(results).most_common(1)
    shown = text if text in ("None", "False", "0", "''", "[]", "{}") else "one new value"
    one, other = ([it == text for it in each] for each in (results, earlier))
    evidence = _contrast(one, other, True, f"the result is {shown}")
    return Trait("result", "and returns a different result", evidence) if evidence else None


def find_duplicates(recent: Sequence[Call], earlier: Sequence[Call]) -> Trait | None:
    """Return a trait if calls repeat each other's arguments, which they did not do before."""
    size = min(len(recent), len(earlier))
    now, before = (size - len({tuple(call.items()) for call in each[:size]}) for each in (recent, earlier))
    if now < max(2 * MIN_CALLS, 0.35 * size) or before > 0.1 * size:
        return None
    evidence = (
        f"{now} of its last {size} calls repeat the arguments of another, compared with {before} before"
    )
    return Trait("duplicates", "with duplicate calls", evidence)
