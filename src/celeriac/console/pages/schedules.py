"""The schedules and their outcomes, with actions to run, skip and pause them."""

from __future__ import annotations

from collections import Counter

import msgspec
from celery.backends.base import DisabledBackend

from celeriac.console import reads
from celeriac.console.context import ConsoleContext
from celeriac.console.page import (
    PAUSE_UNTIL_FIELD,
    ActionResult,
    ActionRoute,
    ConsoleSection,
    PageContent,
    PageRequest,
    PageRoute,
)
from celeriac.console.pages.task import task_page_path
from celeriac.control.listing.search import lifecycle_state
from celeriac.control.policies.schedules import ScheduleReport, open_schedule_service
from celeriac.records import FINAL, RunFilter

_UPCOMING, _RECENT_RUNS = 3, 10
_RESULT_STATES = {"SUCCESS": "succeeded", "FAILURE": "failed", "REVOKED": "revoked", "STARTED": "running"}


class Outcomes(msgspec.Struct, frozen=True, kw_only=True):
    """How a schedule's runs ended.

    Attributes:
        last: The state of the run that the schedule sent last, if it is known.
        recent: The last ten finished runs of the schedule's task by state, including those sent by other callers.
    """

    last: str | None
    recent: dict[str, int]


class Schedules(msgspec.Struct, frozen=True, kw_only=True):
    """The schedules, with those that need attention first.

    Attributes:
        upcoming: The next times at which each schedule will run.
        outcomes: How each schedule's runs ended.
        is_led: Whether a beat process is running.
        trouble: Why the schedules could not be loaded.
    """

    schedules: tuple[ScheduleReport, ...]
    upcoming: dict[str, tuple[float, ...]]
    outcomes: dict[str, Outcomes]
    is_led: bool
    trouble: str | None


def list_schedules(context: ConsoleContext, _: PageRequest) -> PageContent:
    """List the schedules with their next run times and recent outcomes."""
    reading = reads.read_schedule_reports(context)
    reports = reading.value or []

    def read_upcoming_runs_and_beat_status() -> tuple[dict[str, tuple[float, ...]], bool]:
        with open_schedule_service(context.app()) as service:
            # One extra, in case the next run is skipped.
            times = {schedule.name: schedule.slots for schedule in service.upcoming_runs(count=_UPCOMING + 1)}
            return times, service.beat_leader_lease() is not None

    times, is_led = context.cached_read("upcoming", read_upcoming_runs_and_beat_status).value or ({}, True)
    outcomes = context.cached_read(
        ("outcomes", bool(reports)),
        lambda: {report.name: _read_recent_run_outcomes(context, report) for report in reports},
    )
    return PageContent(
        Schedules(
            schedules=tuple(
                sorted(
                    reports,
                    key=lambda row: (
                        row.fault is None,
                        row.due_slot is None,
                        row.state != "paused",
                        row.name,
                    ),
                )
            ),
            upcoming={
                report.name: _upcoming_run_times(report, times.get(report.name, ())) for report in reports
            },
            outcomes=outcomes.value or {},
            is_led=is_led,
            trouble=reading.error,
        ),
        status=503 if reading.error else 200,
    )


def _upcoming_run_times(report: ScheduleReport, times: tuple[float, ...]) -> tuple[float, ...]:
    first = report.next_slot
    return () if first is None else (first, *(at for at in times if at > first))[:_UPCOMING]


def _read_recent_run_outcomes(context: ConsoleContext, report: ScheduleReport) -> Outcomes:
    run = context.history.get(report.task_id) if report.task_id else None
    last = lifecycle_state(run) if run else None
    backend = context.app().backend
    if report.task_id and last is None and not isinstance(backend, DisabledBackend):
        last = _RESULT_STATES.get(backend.get_task_meta(report.task_id)["status"])
    # Filtered here, so that the query uses the index on the task name.
    runs = context.history.page(RunFilter(task=report.task), 2 * _RECENT_RUNS)
    finished = [lifecycle_state(run) for run in runs if run.outcome.state in FINAL][:_RECENT_RUNS]
    return Outcomes(last=last, recent=dict(Counter(finished)))


def run_schedule_now(context: ConsoleContext, request: PageRequest) -> ActionResult:
    """Send a schedule's task now, in addition to its regular runs."""
    with open_schedule_service(context.app()) as service:
        task_id = service.run_now(request.path["schedule"], force=request.bool_parameter("force"))
    return ActionResult("Sent.", task_page_path(task_id), {"task_id": task_id})


def skip_next_run(context: ConsoleContext, request: PageRequest) -> ActionResult:
    """Skip a schedule's next run."""
    name = request.path["schedule"]
    with open_schedule_service(context.app()) as service:
        skipped_at = service.skip_next_run(name)
    return ActionResult(f'Skipped the next run of "{name}".', "/schedules", {"skipped": skipped_at})


def pause_schedule(context: ConsoleContext, request: PageRequest) -> ActionResult:
    """Pause a schedule."""
    name, until = request.path["schedule"], request.requested_pause_end()
    with open_schedule_service(context.app()) as service:
        service.pause([name], until)
    return ActionResult(f'Paused schedule "{name}".', "/schedules", {"until": until})


def resume_schedule(context: ConsoleContext, request: PageRequest) -> ActionResult:
    """Resume a paused schedule."""
    name = request.path["schedule"]
    with open_schedule_service(context.app()) as service:
        service.resume([name])
    return ActionResult(f'Resumed schedule "{name}".', "/schedules")


SECTION = ConsoleSection(
    [
        PageRoute(
            "/schedules",
            "schedules.html",
            list_schedules,
            "The schedules and their outcomes",
            Schedules,
            "/schedules",
        )
    ],
    [
        ActionRoute(
            "/schedules/{schedule}/run",
            "run",
            run_schedule_now,
            "Send a schedule's task now",
            {"force": "If true, send it even if the previous run has not finished."},
        ),
        ActionRoute("/schedules/{schedule}/skip", "skip", skip_next_run, "Skip a schedule's next run"),
        ActionRoute(
            "/schedules/{schedule}/pause", "pause", pause_schedule, "Pause a schedule", PAUSE_UNTIL_FIELD
        ),
        ActionRoute("/schedules/{schedule}/resume", "resume", resume_schedule, "Resume a paused schedule"),
    ],
)
