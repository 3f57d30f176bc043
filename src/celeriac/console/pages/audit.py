"""The audit log."""

from __future__ import annotations

import msgspec

from celeriac.console.context import ConsoleContext
from celeriac.console.page import ConsoleSection, PageContent, PageRequest, PageRoute
from celeriac.control.access.audit import read_audit_log
from celeriac.message.user_data import Public
from celeriac.records import AuditEntry

_DEFAULT_LIMIT, _MAX_LIMIT = 100, 1000


class AuditPage(msgspec.Struct, frozen=True, kw_only=True):
    """Audit entries, newest first. `who` is the user that they are filtered by."""

    entries: tuple[AuditEntry, ...]
    who: Public[str | None]


def show_audit_log(context: ConsoleContext, request: PageRequest) -> PageContent:
    """List the audit entries."""
    who = request.query.get("who") or None
    limit = request.int_parameter("limit", maximum=_MAX_LIMIT) or _DEFAULT_LIMIT
    entries = read_audit_log(context.plan, limit, who)
    return PageContent(
        AuditPage(entries=tuple(entries), who=who),
        {"has_more": len(entries) == limit < _MAX_LIMIT},
    )


SECTION = ConsoleSection(
    [
        PageRoute(
            "/audit",
            "audit.html",
            show_audit_log,
            "The audit log",
            AuditPage,
            "/audit",
            query={
                "who": "Only this user's entries.",
                "limit": f"The number of entries, up to {_MAX_LIMIT}.",
            },
        )
    ]
)
