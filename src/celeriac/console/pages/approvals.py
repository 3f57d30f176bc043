"""The tasks that are waiting for an approval or another event."""

from __future__ import annotations

import msgspec

from celeriac.console import reads
from celeriac.console.context import ConsoleContext
from celeriac.console.page import ConsoleSection, PageContent, PageRequest, PageRoute
from celeriac.control.listing.approvals import MAX_LISTED, Approval, read_approvals

_PAGE_SIZE = 25


class Approvals(msgspec.Struct, frozen=True, kw_only=True):
    """One page of approvals. `count` is a lower bound if `is_truncated`. Pass `skip` to get the next page."""

    approvals: tuple[Approval, ...]
    count: int
    is_truncated: bool
    skip: int | None


def list_approvals(context: ConsoleContext, request: PageRequest) -> PageContent:
    """List the waiting approvals, oldest first."""
    privacy, start = context.privacy_rules_for(request.actor), request.int_parameter("skip") or 0
    tasks, end = reads.read_event_waits(context).value_or_raise(), start + _PAGE_SIZE
    page = Approvals(
        approvals=tuple(
            privacy.visible(it, it.task) for it in read_approvals(context.plan, tasks[start:end])
        ),
        count=len(tasks),
        is_truncated=len(tasks) == MAX_LISTED,
        skip=end if end < len(tasks) else None,
    )
    return PageContent(page, is_masked=True)


SECTION = ConsoleSection(
    [
        PageRoute(
            "/approvals",
            "approvals.html",
            list_approvals,
            "The tasks that are waiting for an event",
            Approvals,
            "/approvals",
            query={"skip": "The `skip` of the previous page."},
        )
    ]
)
