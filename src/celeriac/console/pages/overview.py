"""The overview: problems, recent failures, queues and upcoming schedules."""

from collections.abc import Collection, Iterator
from functools import partial
from typing import Any

import msgspec
from msgspec.structs import replace

from celeriac.console import reads
from celeriac.console.context import ConsoleContext, ReadResult
from celeriac.console.page import ConsoleSection, PageContent, PageRequest, PageRoute
from celeriac.console.pages import metrics
from celeriac.console.problems import MAX_CARDS, Problem, problems_from_incidents
from celeriac.console.reads import Faults
from celeriac.control.broker import QueueReport
from celeriac.control.scheduling.schedules import ScheduleReport
from celeriac.doctor import DoctorReport, Finding, Incident
from celeriac.message.user_data import Masked, Public
from celeriac.transports.admin import DELAYED
from celeriac.units import format_count

_DOCTOR_TIMEOUT_S = 2.0


class Overview(msgspec.Struct, frozen=True, kw_only=True):
    """The state of the system.

    Attributes:
        sentence: A summary of everything that needs attention.
        problems: The incidents of `celeriac doctor` that are not muted, each with its links and buttons.
        findings: Their findings of the level "trouble".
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
        reads.read_queue_reports,
        reads.read_pending_counts,
        partial(reads.read_doctor_report, timeout_s=0.0),
    )
    queues = reads.read_queue_reports(context)
    faults = reads.read_dead_letters_grouped_by_error(context)
    workers = reads.read_worker_consumers(context)
    schedules = reads.read_schedule_reports(context)
    pending = reads.read_pending_counts(context)
    pauses = reads.read_active_pauses(context)
    # A store that hangs delays the reads above, and may have been found unreachable by now.
    doctor_report = reads.read_doctor_report(context, _DOCTOR_TIMEOUT_S)
    readings: dict[str, ReadResult[Any]] = {
        "queues": queues,
        "failures": faults,
        "workers": workers,
        "schedules": schedules,
        "limits": pauses,
        "health checks": doctor_report,
    }
    errors = {name: reading.error for name, reading in readings.items() if reading.error}
    blocked = {}
    if pending.value:
        blocked = {str(reason): count for reason, count in pending.value.blocked_counts_by_reason().items()}
        for gap in pending.value.gaps:
            if not gap.is_unsupported:
                errors[gap.store] = str(gap)

    report = privacy.visible(doctor_report.value)
    incidents = report.incidents if report else ()
    unmuted = [incident for incident in incidents if incident.mute is None]
    findings = [finding for incident in unmuted for finding in (incident.cause, *incident.related)]
    problems = problems_from_incidents(context, request.actor, incidents)
    unchecked = {}
    if report:
        unchecked = {each.rule: each.why for each in (*report.unjudged, *report.disabled)}

    worker_count = None
    running_count = None
    if workers.value is not None:
        worker_count = len({worker.name for worker in workers.value})
        running_count = sum(worker.running for worker in workers.value)
    internal_queues = (context.plan.letters.queue, DELAYED)
    schedules_by_urgency = sorted(
        schedules.value or (),
        key=lambda row: (row.fault is None, row.next_slot is None, row.next_slot or 0.0),
    )
    overview = Overview(
        sentence="",
        problems=tuple(each for each in problems if not each.mute),
        muted=tuple(each for each in problems if each.mute),
        findings=tuple(finding for finding in findings if finding.level == "trouble"),
        queues=tuple(queue for queue in queues.value or () if queue.name not in internal_queues),
        faults=privacy.visible(faults.value),
        workers=worker_count,
        running=running_count,
        blocked=blocked,
        schedules=tuple(schedules_by_urgency),
        troubles=errors,
        unchecked=unchecked,
        checked_at=report.at if report else None,
    )
    sentence = " ".join(_summarize(overview, report, pauses.value or ()))
    overview = replace(overview, sentence=sentence or _describe_healthy_system(overview))
    last_hour = None
    if context.history.is_recording_enabled:
        last_hour = metrics.read_chart_series(context, "hour").value
    return PageContent(
        overview,
        {
            "charts": metrics.chart_definitions(last_hour, {})[:2] if last_hour else [],
            "report": report,
            "approvals": reads.read_event_waits(context).value if "event" in overview.blocked else None,
            "max_cards": MAX_CARDS,
            "outages": [each.id for each in unmuted if each.is_outage],
            "background": [each.id for each in incidents if _is_background_advice(each)],
            "silent": reads.find_workers_not_sending_events(context),
        },
    )


def _is_background_advice(incident: Incident) -> bool:
    """Return whether an incident is advice about a setting, and not about something that is happening."""
    cause = incident.cause
    return not (incident.level == "trouble" or cause.subject or cause.since or cause.rule == "nothing-runs")


def _describe_healthy_system(overview: Overview) -> str:
    verdict = f"health checks found no problems{', but have advice' if overview.problems else ''}."
    # The queues are read more often than the checks run, so one may be late before it has a card.
    is_late = any(queue.is_late or queue.is_unread for queue in overview.queues)
    return f"The last {verdict}" if is_late else f"All queues are on time, and the {verdict}"


def _summarize(overview: Overview, report: DoctorReport | None, pauses: Collection[str]) -> Iterator[str]:
    """Yield the verdict of the health checks, and the facts that an operator must not overlook."""
    incidents = report.incidents if report else ()
    urgent = [incident for incident in incidents if incident.needs_attention]
    outages = [incident.title for incident in urgent if incident.is_outage]
    yield from (f"{title}." for title in dict.fromkeys(outages))
    if count := len(urgent) - len(outages):
        noun = "other problem" if outages else "problem"
        yield f"{format_count(count, noun, 'needs', 'need')} attention."
    if count := sum(incident.needs_review for incident in incidents):
        yield f"{format_count(count, 'change', 'needs', 'need')} a review."
    if overview.troubles:
        yield f"Could not check: {', '.join(overview.troubles)}."
    if report and report.unjudged:
        yield f"{format_count(len(report.unjudged), 'health check')} could not run."
    if overview.workers == 0:
        yield "No workers are running."
    if overview.faults and overview.faults.total:
        yield f"{format_count(overview.faults.total, 'dead letter', 'is', 'are')} unresolved."
    if pauses:
        yield f"{format_count(len(pauses), 'pause', 'is', 'are')} active."
    if overview.muted:
        yield f"{format_count(len(overview.muted), 'incident', 'is', 'are')} muted."


SECTION = ConsoleSection(
    [PageRoute("/", "overview.html", show_overview, "The state of the system", Overview, "/")]
)
