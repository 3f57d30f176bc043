"""The overview: problems, recent failures, queues and upcoming schedules."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

import msgspec
from msgspec.structs import replace

from celeriac.console import reads
from celeriac.console.context import ConsoleContext, ReadResult
from celeriac.console.page import ConsoleSection, PageContent, PageRequest, PageRoute
from celeriac.console.pages import metrics
from celeriac.console.problems import (
    Problem,
    buttons_for,
    edit_form_path,
    link_to,
    problems_from_incidents,
    replay_buttons,
)
from celeriac.console.reads import Faults
from celeriac.console.rendering import format_failure_title
from celeriac.control.broker import QueueReport
from celeriac.control.policies.schedules import ScheduleReport
from celeriac.doctor import Finding, Incident, Remedy, Subject
from celeriac.message.user_data import Masked, Public
from celeriac.transports.admin import DELAYED
from celeriac.units import format_count

_DOCTOR_TIMEOUT_S = 2.0
_MAX_FAULT_PROBLEMS = 3
#: The findings that account for the failed and dead calls of their task.
_FAILURE_KINDS = ("failures", "crashes", "signature-changed", "task-unknown", "chord-part-dead")
#: Advice about these describes something that is happening, and not a setting.
_ACTIVE_SUBJECTS = ("task", "task-name", "worker", "workflow", "schedule")


class Overview(msgspec.Struct, frozen=True, kw_only=True):
    """The state of the system.

    Attributes:
        sentence: A summary of everything that needs attention.
        problems: The incidents and everything else that needs attention, each with its link and buttons.
        findings: The problems that `celeriac doctor` reports.
        blocked: The number of blocked tasks by reason.
        troubles: The parts of the page that could not be loaded, with the reasons.
        muted: The muted incidents.
        unchecked: The health checks that could not run or are off, with the reasons.
        checked_at: When the health checks ran, in epoch seconds.
    """

    sentence: Masked[str]
    problems: Masked[tuple[Problem, ...]] = ()
    findings: Masked[tuple[Finding, ...]]
    queues: tuple[QueueReport, ...]
    faults: Masked[Faults | None]
    workers: int | None
    running: int | None
    blocked: dict[str, int]
    schedules: tuple[ScheduleReport, ...]
    troubles: Public[dict[str, str]]
    muted: Masked[tuple[Problem, ...]] = ()
    unchecked: Public[dict[str, str]] = {}
    checked_at: float | None = None


def show_overview(context: ConsoleContext, request: PageRequest) -> PageContent:
    """Show the start page, which summarizes problems, failures, queues, workers and schedules."""
    privacy = context.privacy_rules_for(request.actor)
    context.prefetch_reads(
        reads.read_dead_letters_grouped_by_error,
        reads.read_failures_without_dead_letter,
        reads.read_queue_reports,
        reads.read_pending_counts,
    )
    doctor_report = reads.read_doctor_report(context, _DOCTOR_TIMEOUT_S)
    queues, faults, workers = (
        reads.read_queue_reports(context),
        reads.read_dead_letters_grouped_by_error(context),
        reads.read_worker_consumers(context),
    )
    schedules, pending = reads.read_schedule_reports(context), reads.read_pending_counts(context)
    pauses, breakers = reads.read_active_pauses(context), reads.read_breaker_reports(context)
    readings: dict[str, ReadResult[Any]] = {
        "queues": queues,
        "failures": faults,
        "workers": workers,
        "schedules": schedules,
        "limits": pauses if pauses.error else breakers,
        "health checks": doctor_report,
    }
    errors = {name: reading.error for name, reading in readings.items() if reading.error}
    for gap in pending.value.gaps if pending.value else ():
        if not gap.is_unsupported:
            errors[gap.store] = str(gap)
    report = privacy.visible(doctor_report.value)
    incidents = report.incidents if report else ()
    findings = (finding for each in incidents if each.mute is None for finding in (each.cause, *each.related))
    overview = Overview(
        sentence="",
        findings=tuple(finding for finding in findings if finding.level == "trouble"),
        queues=tuple(
            queue for queue in queues.value or () if queue.name not in (context.plan.letters.queue, DELAYED)
        ),
        faults=privacy.visible(faults.value),
        workers=None if workers.value is None else len({worker.name for worker in workers.value}),
        running=None if workers.value is None else sum(worker.running for worker in workers.value),
        blocked={str(reason): count for reason, count in pending.value.blocked_counts_by_reason().items()}
        if pending.value
        else {},
        schedules=tuple(
            sorted(
                schedules.value or (),
                key=lambda row: (row.fault is None, row.next_slot is None, row.next_slot or 0.0),
            )
        ),
        troubles=errors,
        unchecked={each.rule: each.why for each in (*report.unjudged, *report.disabled)} if report else {},
        checked_at=report.at if report else None,
    )
    overview = _add_problems(context, overview, incidents, len(report.unjudged) if report else 0)
    last_hour = (
        metrics.read_chart_series(context, "hour").value if context.history.is_recording_enabled else None
    )
    return PageContent(
        overview,
        {
            "charts": metrics.chart_definitions(last_hour, {})[:2] if last_hour else [],
            "report": report,
            "approvals": reads.read_event_waits(context).value if "event" in overview.blocked else None,
            "silent": reads.find_workers_not_sending_events(context),
        },
    )


def _add_problems(
    context: ConsoleContext, overview: Overview, incidents: Sequence[Incident], skipped: int
) -> Overview:
    """Add the incidents, whatever else needs attention and is not part of one, and the summary."""
    shown = [
        each
        for each in incidents
        if each.level == "trouble"
        or each.needs_review
        or (each.cause.subject and each.cause.subject.kind in _ACTIVE_SUBJECTS)
    ]
    failing = [
        {it.task for it in (each.cause, *each.related) if (it.signal or it.rule) in _FAILURE_KINDS}
        for each in shown
    ]
    found = problems_from_incidents(context, shown)
    parts = [part for problem in found for part in (problem, *problem.related)]
    # A finding says more about its subject than a condition does, unless the condition can be undone.
    explained = {part.link for part in parts} | {button.path for part in parts for button in part.buttons}
    if any(
        it.rule == "queue-unread" for each in shown if not each.mute for it in (each.cause, *each.related)
    ):
        explained.add("/workers")
    if any(each.cause.rule == "tasks-paused" and each.cause.task for each in shown):
        explained.add("/limits")

    def is_new(problem: Problem) -> bool:
        return (problem.buttons[0].path if problem.buttons else problem.link) not in explained

    conditions = [*_queue_conditions(context, overview), *_flow_conditions(context)]
    recorded = reads.read_failures_without_dead_letter(context).value or ()
    unexplained = (
        group.summary for group in recorded if not any(group.summary.task in tasks for tasks in failing)
    )
    if failures := sum(sum(summary.steps[-1:]) for summary in unexplained):
        title = f"{format_count(failures, 'task')} failed in the last hour without a dead letter."
        conditions.append(Problem(title=title, link="/failures"))
    others = list(filter(is_new, conditions))
    for task, problem in _dead_task_problems(context, overview.faults):
        owner = next((index for index, tasks in enumerate(failing) if task in tasks), None)
        if is_new(problem) and owner is not None:
            found[owner] = replace(found[owner], related=(*found[owner].related, problem))
        elif is_new(problem):
            others.append(problem)
    muted = tuple(problem for problem in found if problem.mute)
    sentences = [*_summarize(overview, incidents), *(condition.title for condition in conditions)]
    if muted:
        sentences.append(f"{format_count(len(muted), 'incident', 'is', 'are')} muted.")
    if skipped:
        sentences.append(f"{format_count(skipped, 'health check')} could not run.")
    return replace(
        overview,
        sentence=" ".join(sentences) or "All queues are on time, and the health checks found no problems.",
        problems=tuple(
            sorted((each for each in (*found, *others) if not each.mute), key=lambda each: each.is_advice)
        ),
        muted=muted,
    )


def _queue_conditions(context: ConsoleContext, overview: Overview) -> Iterator[Problem]:
    if overview.workers == 0:
        yield Problem(title="No workers are running.", link="/workers")
    for queue in overview.queues:
        link = link_to(context, Subject("queue", queue.name))
        if queue.is_late:
            yield Problem(title=f'Queue "{queue.name}" is late.', link=link)
        if queue.is_unread and overview.workers != 0:
            yield Problem(title=f'Queue "{queue.name}" is not being consumed.', link=link)
        if queue.paused_at is not None:
            buttons = buttons_for(context, Remedy("resume", f"queue:{queue.name}"))
            yield Problem(title=f'Queue "{queue.name}" is paused.', link=link, buttons=buttons)


def _flow_conditions(context: ConsoleContext) -> Iterator[Problem]:
    for breaker in reads.read_breaker_reports(context).value or ():
        if breaker.state == "open":
            buttons = buttons_for(context, Remedy("reset-breaker", breaker.name))
            yield Problem(title=f'Circuit breaker "{breaker.name}" is open.', link="/limits", buttons=buttons)
    if paused := sum(
        not target.startswith("queue:") for target in reads.read_active_pauses(context).value or ()
    ):
        title = f"{format_count(paused, 'task or key pause', 'is', 'are')} active."
        yield Problem(title=title, link="/limits")


def _dead_task_problems(
    context: ConsoleContext, faults: Faults | None
) -> Iterator[tuple[str | None, Problem]]:
    for fault in faults.faults[:_MAX_FAULT_PROBLEMS] if faults else ():
        yield (
            fault.task,
            Problem(
                title=f"{format_count(fault.letters, 'dead task')} of {fault.task or 'unnamed messages'}",
                message=format_failure_title(fault),
                fix="fix the cause and replay, edit the call, or discard",
                link=f"/failures/{fault.id}",
                edit_form=edit_form_path(context, Subject("failure", fault.id)),
                buttons=replay_buttons(context, Subject("failure", fault.id)),
            ),
        )


def _summarize(overview: Overview, incidents: Sequence[Incident]) -> Iterator[str]:
    if overview.troubles:
        yield f"Could not check: {', '.join(overview.troubles)}."
    if overview.faults is not None and overview.faults.total:
        total = overview.faults.total
        yield f"{format_count(total, 'dead task', 'needs', 'need')} attention."
    if count := sum(incident.needs_attention for incident in incidents):
        yield f"The health checks found {format_count(count, 'problem')}."
    if count := sum(incident.needs_review for incident in incidents):
        yield f"{format_count(count, 'change', 'needs', 'need')} a review."


SECTION = ConsoleSection(
    [PageRoute("/", "overview.html", show_overview, "The state of the system", Overview, "/")]
)
