"""The notations in which spreadsheets save amounts and dates, and which of them fit a whole column.

`dateutil` and `csv.Sniffer` are not used, because they guess where a file must be refused.
"""

import re
from collections.abc import Sequence
from contextlib import suppress
from datetime import UTC, datetime

CURRENCY = re.compile(r"[$¢-¥\u20a0-\u20bf]")
#: For each decimal mark, a number whose thousands may be grouped, also in the Indian way.
_NUMBERS = {
    mark: re.compile(
        rf"[+-]?(?:[0-9]*|[1-9][0-9]{{0,2}}(?P<separator>[{other}'\u2019\s])"
        rf"(?:(?:[0-9]{{3}}(?P=separator))*|(?:[0-9]{{2}}(?P=separator))*)[0-9]{{3}})"
        rf"(?:[{mark}][0-9]*)?(?:[eE][+-]?[0-9]+)?"
    )
    for mark, other in (".,", ",.")
}
#: A year with two digits is missing here, because it has no century.
_DATE_FORMATS = (
    *("%Y-%m-%d", "%Y/%m/%d", "%Y.%m.%d", "%d.%m.%Y", "%d/%m/%Y", "%m/%d/%Y", "%d-%m-%Y", "%m-%d-%Y"),
    *("%d %b %Y", "%d-%b-%Y", "%d %B %Y", "%b %d, %Y", "%B %d, %Y"),
)
_TIME_FORMATS = ("%H:%M", "%H:%M:%S", "%I:%M %p", "%I:%M:%S %p")
_TIME_AT_END = re.compile(r"(?:^|,?\s+)([0-9]{1,2}:[0-9:]+(?:\s[AP]M)?)$", re.IGNORECASE)


def strip_amount(text: str) -> str:
    """Remove an amount's currency symbol, and turn the parentheses of a negative one into a minus sign."""
    bare = re.sub(rf"(?<![0-9.,]){CURRENCY.pattern}\s*|\s*{CURRENCY.pattern}(?=\)?$)", "", text, count=1)
    return re.sub(r"^\((.+)\)$", r"-\1", bare).replace("\u2212", "-")


def decimal_marks(texts: Sequence[str]) -> list[str]:
    """Return the decimal marks with which all of the numbers among the texts can be read."""
    numbers = [text for text in texts if any(number.fullmatch(text) for number in _NUMBERS.values())]
    return [mark for mark, number in _NUMBERS.items() if all(map(number.fullmatch, numbers))]


def ungroup(text: str, decimal_mark: str) -> str:
    """Remove a number's thousands separators. Other text is returned unchanged."""
    number = _NUMBERS[decimal_mark].fullmatch(text)
    return text.replace(number["separator"], "") if number and number["separator"] else text


def date_formats(texts: Sequence[str]) -> list[str]:
    """Return the formats that fit most of the dates, counted up to the first misfit. ISO dates fit all."""
    dates = [text for text in texts if not re.match(r"[0-9]{4}-[0-9]{2}-[0-9]{2}", text)]
    fitting = {
        form: next((index for index, text in enumerate(dates) if to_iso(text, form) == text), len(dates))
        for form in _DATE_FORMATS
    }
    return [form for form, count in fitting.items() if count == max(fitting.values())]


def is_date_format(date_format: str) -> bool:
    """Return whether a `strptime` format is valid, and has a whole date."""
    sample = datetime(2025, 12, 31, tzinfo=UTC)
    with suppress(ValueError, re.error):
        return datetime.strptime(sample.strftime(date_format), date_format).date() == sample.date()
    return False


def to_iso(text: str, date_format: str) -> str:
    """Rewrite a date in a `strptime` format, a time, or both in ISO 8601. Other text is returned unchanged."""
    with suppress(ValueError):
        return datetime.strptime(text, date_format).isoformat()
    if found := _TIME_AT_END.search(text):
        for time_format in _TIME_FORMATS:
            with suppress(ValueError):
                clock = datetime.strptime(found[1], time_format).time()
                if not (day := text[: found.start()]):
                    return clock.isoformat()
                return datetime.combine(datetime.strptime(day, date_format), clock).isoformat()
    return text
