"""The progress of bulk actions."""

from __future__ import annotations

import msgspec
from msgspec.structs import replace

from celeriac.console.context import ConsoleContext
from celeriac.console.page import (
    ActionResult,
    ActionRoute,
    ConsoleSection,
    PageContent,
    PageRequest,
    PageRoute,
)
from celeriac.control.access.privacy import redact_search_text
from celeriac.control.actions.operations import Operation
from celeriac.message.user_data import HIDDEN


class OperationList(msgspec.Struct, frozen=True, kw_only=True):
    """The most recent bulk actions, newest first."""

    operations: tuple[Operation, ...]


def list_bulk_operations(context: ConsoleContext, request: PageRequest) -> PageContent:
    """List the bulk actions."""
    operations = context.operations.list_recent()
    return PageContent(
        OperationList(
            operations=tuple(_redact_operation(context, request, operation) for operation in operations)
        )
    )


def show_bulk_operation(context: ConsoleContext, request: PageRequest) -> PageContent:
    """Show one bulk action."""
    return PageContent(_redact_operation(context, request, context.operations.get(request.path["operation"])))


def stop_bulk_operation(context: ConsoleContext, request: PageRequest) -> ActionResult:
    """Stop a bulk action after its current batch."""
    operation_id = request.path["operation"]
    context.operations.stop(operation_id)
    operation = _redact_operation(context, request, context.operations.wait(operation_id, 2.0))
    message = "" if operation.is_over else "Stopping after the current batch."
    return ActionResult(message, f"/operations/{operation_id}", operation)


def _redact_operation(context: ConsoleContext, request: PageRequest, operation: Operation) -> Operation:
    if (
        operation.who == request.actor.name
        or not context.privacy_rules_for(request.actor).forbids_revealing_arguments()
    ):
        return operation
    return replace(
        operation,
        about=redact_search_text(operation.about),
        back=operation.back.partition("?")[0],
        errors=tuple(HIDDEN for _ in operation.errors),
    )


SECTION = ConsoleSection(
    [
        PageRoute(
            "/operations",
            "operations.html",
            list_bulk_operations,
            "The most recent bulk actions",
            OperationList,
            "/operations",
        ),
        PageRoute(
            "/operations/{operation}",
            "operation.html",
            show_bulk_operation,
            "One bulk action",
            Operation,
            "/operations",
        ),
    ],
    [
        ActionRoute(
            "/operations/{operation}/stop",
            None,
            stop_bulk_operation,
            'Stop a bulk action. Stopping another user\'s requires the "stop" permission',
        )
    ],
)
