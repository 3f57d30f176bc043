"""The private part of the parser of `celery multi`."""

from typing import Any, override

from celery.apps.multi import MultiParser, build_nodename


class NodeOptionsParser(MultiParser):
    """Yields each node's name, options and further arguments.

    Celery's `Node` creates the directories for pid and log files, and cannot be replaced before 5.7.
    """

    @override
    def _node_from_options(
        self, p: Any, name: str, prefix: str, suffix: str, cmd: str, append: str, options: dict[str, Any]
    ) -> Any:
        namespace, node, _ = build_nodename(name, prefix, suffix)
        return node, p.optmerge(node if node in p.namespaces else namespace, options), p.passthrough
