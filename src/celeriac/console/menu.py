"""The navigation menu, with counts of the items that need attention."""

from typing import NamedTuple

from celeriac.console import reads
from celeriac.console.context import ConsoleContext

#: Every page has the menu, so it omits a count that takes longer than this.
_TIMEOUT_S = 0.3
_STALE_S = 30.0
ENTRIES: dict[str, str] = {
    "/": "Overview",
    "/failures": "Failures",
    "/tasks": "Tasks",
    "/approvals": "Approvals",
    "/metrics": "Metrics",
    "/queues": "Queues",
    "/workers": "Workers",
    "/schedules": "Schedules",
    "/workflows": "Workflows",
    "/limits": "Limits",
    "/doctor": "Health",
    "/operations": "Bulk actions",
    "/audit": "Audit log",
}
#: On a phone, the other entries are folded.
_PINNED = ("/", "/failures", "/tasks", "/queues")


class MenuItem(NamedTuple):
    """A menu item. A badge of 0 is not shown."""

    path: str
    label: str
    is_current: bool
    badge: int = 0

    @property
    def is_folded(self) -> bool:
        return self.path not in _PINNED


def menu_items(context: ConsoleContext, current: str) -> list[MenuItem]:
    """Return the menu items, with badges that count unresolved dead letters and late or unconsumed queues."""
    dead = reads.count_unresolved_letters(context, _TIMEOUT_S, _STALE_S).value
    queues = reads.read_queue_reports(context, _TIMEOUT_S, _STALE_S).value
    badges = {
        "/failures": dead or 0,
        "/queues": sum(queue.is_late or queue.is_unread for queue in queues or ()),
    }
    return [MenuItem(path, label, path == current, badges.get(path, 0)) for path, label in ENTRIES.items()]
