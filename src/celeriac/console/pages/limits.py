"""Circuit breakers, concurrency and rate limits, and paused tasks and keys."""

from __future__ import annotations

import msgspec
from msgspec.structs import replace

from celeriac.console import reads
from celeriac.console.context import ConsoleContext
from celeriac.console.errors import not_found_error
from celeriac.console.page import (
    PAUSE_UNTIL_FIELD,
    ActionResult,
    ActionRoute,
    ConsoleSection,
    PageContent,
    PageRequest,
    PageRoute,
)
from celeriac.console.problems import pause_id
from celeriac.control.policies import limits, pausing
from celeriac.control.policies.breakers import BreakerReport, reset_breaker
from celeriac.control.policies.limit_usage import LimitGroup, LimitReport, flatten_groups, read_limit_groups
from celeriac.message.user_data import HIDDEN, Masked, Public

_MAX_LIMITS = 100
#: The keys that are listed under each limit, besides those with an override or a stalled order.
_MAX_PARTS = 20


class PauseView(msgspec.Struct, frozen=True, kw_only=True):
    """A paused task or key. Times are epoch seconds. `id` identifies the pause without revealing its key."""

    id: Public[str]
    kind: Public[str]
    name: Masked[str]
    since: float
    until: float | None


class Limits(msgspec.Struct, frozen=True, kw_only=True):
    """Everything that can block a task.

    Attributes:
        breakers: The circuit breakers, open ones first.
        limits: The limits, longest backlog first.
        groups: Each limit with its busiest keys.
        rates: The plan's rate limits by task glob.
        pauses: The paused tasks and keys.
        trouble: Why the coordination store could not be read.
    """

    breakers: tuple[BreakerReport, ...]
    limits: tuple[LimitReport, ...]
    groups: tuple[LimitGroup, ...]
    rates: Public[dict[str, str]]
    pauses: tuple[PauseView, ...]
    trouble: Public[str | None]


def show_limits(context: ConsoleContext, request: PageRequest) -> PageContent:
    """List the breakers, limits and pauses."""
    plan, privacy = context.plan, context.privacy_rules_for(request.actor)
    breakers, pauses = reads.read_breaker_reports(context), reads.read_active_pauses(context)
    usage = context.cached_read("limits", lambda: read_limit_groups(plan))
    groups = usage.value or []
    error = breakers.error or usage.error or pauses.error
    part_counts = {group.total.name: len(group.parts) for group in groups}
    return PageContent(
        Limits(
            breakers=tuple(
                sorted(breakers.value or (), key=lambda breaker: (breaker.state == "closed", breaker.name))
            ),
            limits=tuple(flatten_groups(groups)[:_MAX_LIMITS]),
            groups=tuple(map(_with_listed_parts, groups)),
            rates={glob: policy.rate for glob, policy in plan.tasks.items() if policy.rate is not None},
            pauses=tuple(
                PauseView(
                    id=pause_id(target, stored.since),
                    kind=kind,
                    name=privacy.visible(name) if kind == "key" else name,
                    since=stored.since,
                    until=stored.until,
                )
                for target, stored in (pauses.value or {}).items()
                for kind, _, name in [target.partition(":")]
                if kind != "queue"
            ),
            trouble=error,
        ),
        {
            "part_counts": part_counts,
            "hidden_key": HIDDEN,
            "census": reads.read_pending_counts(context).value,
        },
        status=503 if error else 200,
    )


def _with_listed_parts(group: LimitGroup) -> LimitGroup:
    notable = [part for part in group.parts[_MAX_PARTS:] if part.has_own_limit or part.advice]
    return replace(group, parts=(*group.parts[:_MAX_PARTS], *notable[:_MAX_LIMITS]))


def reset_circuit_breaker(context: ConsoleContext, request: PageRequest) -> ActionResult:
    """Close a circuit breaker."""
    name = request.path["breaker"]
    note = reset_breaker(context.plan, name, context.app)
    return ActionResult(f'Closed circuit breaker "{name}". {note or ""}'.strip(), "/limits")


def override_or_restore_limit(context: ConsoleContext, request: PageRequest) -> ActionResult:
    """Override a limit, or restore the plan's values."""
    name, concurrency, rate = (
        request.path["limit"],
        request.int_parameter("concurrency"),
        request.form.get("rate", "").strip(),
    )
    # A key is taken literally, because "acme " is not "acme", and " " is not every key.
    key = request.form.get("key") or None
    unreached = limits.override_limit(
        context.plan, context.app, name, concurrency, rate or None, key, replaces=True
    )
    note = unreached or ""
    done = "Changed" if concurrency or rate else "Restored"
    scope = " for that key" if key else ""
    return ActionResult(f'{done} limit "{name}"{scope}. {note}'.strip(), "/limits")


def pause_task_or_key(context: ConsoleContext, request: PageRequest) -> ActionResult:
    """Pause a task or a key."""
    kind, name = request.form.get("kind", "task"), request.form.get("name", "").strip()
    until = request.requested_pause_end()
    pausing.pause(context.plan, context.app, [f"{kind}:{name}"], until)
    return ActionResult(f'Paused {kind} "{name}".', "/limits", {"until": until})


def resume_task_or_key(context: ConsoleContext, request: PageRequest) -> ActionResult:
    """Resume a paused task or key."""
    context.invalidate_cache()
    pauses = reads.read_active_pauses(context).value_or_raise()
    targets = [
        target for target, stored in pauses.items() if pause_id(target, stored.since) == request.path["pause"]
    ]
    if len(targets) != 1:
        raise not_found_error("This pause", "Limits page")
    pausing.resume(context.plan, context.app, targets)
    return ActionResult("Resumed.", "/limits")


SECTION = ConsoleSection(
    [
        PageRoute(
            "/limits", "limits.html", show_limits, "Circuit breakers, limits and pauses", Limits, "/limits"
        )
    ],
    [
        ActionRoute("/limits/{breaker}/reset", "reset", reset_circuit_breaker, "Close a circuit breaker"),
        ActionRoute(
            "/limits/{limit}/change",
            "limit",
            override_or_restore_limit,
            "Override a limit. Omitted values return to those in the plan",
            {
                "concurrency": "The number of concurrent tasks.",
                "rate": 'A rate such as "100/m".',
                "key": "Change the limit of only this key.",
            },
        ),
        ActionRoute(
            "/pauses",
            "pause",
            pause_task_or_key,
            "Pause a task or a key",
            {
                "kind": '"task" (the default) or "key".',
                "name": "A glob over task names, or a key.",
                **PAUSE_UNTIL_FIELD,
            },
        ),
        ActionRoute("/pauses/{pause}/resume", "resume", resume_task_or_key, "Resume a paused task or key"),
    ],
)
