"""The text of the search box: free text, and filters of the form `name:value` or `name:"a value"`."""

import re
from collections.abc import Collection, Mapping

#: Inside quotes, a quote is doubled.
_TERM = re.compile(r'(?:(?P<name>[a-z]+):)?(?:"(?P<quoted>(?:[^"]|"")*)"(?!\S)|(?P<plain>\S+))')


def parse_search(text: str, names: Collection[str]) -> dict[str, str]:
    """Return the filters in a search. All other words are returned as "q"."""
    filters: dict[str, str] = {}
    words = []
    for term in _TERM.finditer(text):
        name, value = term["name"], term["plain"] or term["quoted"].replace('""', '"')
        if name == "state" and name in filters:
            filters[name] += f",{value}"
        elif name in names and name != "q":
            filters[name] = value
        else:
            words.append(term[0] if name else value)
    return {**filters, "q": " ".join(words)} if words else filters


def format_search(filters: Mapping[str, str], names: Collection[str]) -> str:
    """Return the text from which `parse_search` returns these filters."""
    terms = [format_term(name, value) for name, value in filters.items() if value and name != "q"]
    if text := filters.get("q"):
        terms.append(text if parse_search(text, names) == {"q": text} else _quote(text))
    return " ".join(terms)


def format_term(name: str, value: str) -> str:
    """Return one filter as it is typed."""
    needs_quotes = re.search(r'[\s"]', value)
    return f"{name}:{_quote(value) if needs_quotes else value}"


def _quote(value: str) -> str:
    return '"' + value.replace('"', '""') + '"'
