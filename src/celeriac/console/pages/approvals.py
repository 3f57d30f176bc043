"""The tasks that are waiting for an approval or another event."""

import hashlib
from collections.abc import Iterable, Sequence

import msgspec

from celeriac.console import reads
from celeriac.console.context import ConsoleContext
from celeriac.console.page import ConsoleSection, PageContent, PageRequest, PageRoute
from celeriac.console.values import name_arguments
from celeriac.control.access.privacy import PrivacyRules
from celeriac.control.listing.approvals import MAX_LISTED, Approval, read_approvals
from celeriac.message.description import TaskDescription
from celeriac.message.user_data import Masked, Public
from celeriac.pending import PendingTask

_PAGE_SIZE = 25
_MAX_OTHERS = 5


class WaitingCall(msgspec.Struct, frozen=True, kw_only=True):
    """A task that is waiting for an event, with its arguments as far as the user may see them."""

    id: Public[str]
    task: Public[str | None]
    arguments: Masked[str]


class ApprovalView(Approval, frozen=True, kw_only=True):
    """An approval with what it decides.

    Attributes:
        arguments: The task's arguments, as far as the user may see them.
        releases: The number of tasks that are waiting for the same event and key, including this one.
        released_ids: A digest of the ids of those tasks.
        others: The first of the other tasks.
    """

    arguments: Masked[str]
    releases: int
    released_ids: Public[str]
    others: tuple[WaitingCall, ...]


class Approvals(msgspec.Struct, frozen=True, kw_only=True):
    """One page of approvals. `count` is a lower bound if `is_truncated`. Pass `skip` to get the next page."""

    approvals: tuple[ApprovalView, ...]
    count: int
    is_truncated: bool
    skip: int | None


def list_approvals(context: ConsoleContext, request: PageRequest) -> PageContent:
    """List the waiting approvals, oldest first."""
    privacy, start = context.privacy_rules_for(request.actor), request.int_parameter("skip") or 0
    tasks = reads.read_event_waits(context).value_or_raise()
    if start >= len(tasks):  # The tasks of this page have been answered.
        start = max(len(tasks) - _PAGE_SIZE, 0)
    end = start + _PAGE_SIZE
    listed = zip(read_approvals(context.plan, tasks[start:end]), tasks[start:end], strict=True)
    page = Approvals(
        approvals=tuple(view_approval(context, privacy, approval, task, tasks) for approval, task in listed),
        count=len(tasks),
        is_truncated=len(tasks) == MAX_LISTED,
        skip=end if end < len(tasks) else None,
    )
    return PageContent(page, {"start": start}, is_masked=True)


def view_approval(
    context: ConsoleContext,
    privacy: PrivacyRules,
    approval: Approval,
    task: PendingTask,
    waits: Sequence[PendingTask],
) -> ApprovalView:
    """Mask a task's approval, and add those of the waiting tasks that its event also releases."""
    others = [
        it for it in waits if (it.blocked_by, it.key) == (task.blocked_by, task.key) and it.id != task.id
    ]
    return ApprovalView(
        **msgspec.structs.asdict(privacy.visible(approval, approval.task)),
        arguments=_format_arguments(context, privacy, task),
        releases=len(others) + 1,
        released_ids=digest_ids([task.id, *(it.id for it in others)]),
        others=tuple(
            WaitingCall(id=it.id, task=it.task, arguments=_format_arguments(context, privacy, it))
            for it in others[:_MAX_OTHERS]
        ),
    )


def digest_ids(task_ids: Iterable[str]) -> str:
    """Return a short text that changes whenever this set of tasks does."""
    return hashlib.sha256(ascii(sorted(set(task_ids))).encode()).hexdigest()[:16]


def _format_arguments(context: ConsoleContext, privacy: PrivacyRules, task: PendingTask) -> str:
    described = privacy.visible(task.described or TaskDescription(), task.task)
    texts = {"args": described.args, "kwargs": described.kwargs}
    given = {name: text for name, text in texts.items() if text and text not in ("()", "[]", "{}")}
    rows = name_arguments(given, reads.read_parameter_names(context, task.task), is_repr=True)
    return ", ".join(f"{name}={value}" for name, value in rows)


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
