"""Expansion of `celery multi` into the worker commands that it would start."""

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from celery.apps.multi import MultiParser, NamespacedOptionParser

#: The subcommands of `celery multi` that start workers.
_STARTING = ("start", "restart")
_MAX_NODES = 1000


class MultiNode(NamedTuple):
    """Workers of `celery multi` that have the same options.

    Attributes:
        name: The name of the first one.
        arguments: Their options, as for `celery worker`.
        replicas: How many there are.
    """

    name: str
    arguments: tuple[str, ...]
    replicas: int = 1


def expand_multi_command(words: Sequence[str]) -> list[MultiNode]:
    """Return the workers that the words after `celery multi` start. An invalid command starts none."""
    if not words or words[0] not in _STARTING:
        return []
    options: Any = NamespacedOptionParser(list(words[1:]))
    parser: Any = _Parser()
    try:
        options.parse()
        if not options.values or (options.values[0].isdigit() and int(options.values[0]) > _MAX_NODES):
            return []
        # Celery takes an unexpanded variable for a node, although it may hold options.
        variables = [value for value in options.values if value.startswith("$")]
        options.values = [value for value in options.values if value not in variables] or variables[:1]
        nodes = list(parser.parse(options))
    except KeyError, ValueError, IndexError:
        return []
    groups: dict[tuple[str, ...], list[str]] = {}
    for node in nodes:
        groups.setdefault(node.arguments, []).append(node.name)
    return [
        MultiNode(names[0], (*arguments, *(name for name in variables if name != names[0])), len(names))
        for arguments, names in groups.items()
    ]


def _describe_node(
    name: str, _command: str, _append: str, options: Mapping[str, str | None], rest: str
) -> MultiNode:
    arguments = [word for flag, value in options.items() for word in (flag, value) if word is not None]
    return MultiNode(name.partition("@")[0], (*arguments, *rest.split()[1:]))


class _Parser(MultiParser):
    #: Celery's own class would create the directories for pid and log files.
    Node: Any = staticmethod(_describe_node)
