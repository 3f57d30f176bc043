"""The findings of `celeriac doctor`."""

from __future__ import annotations

import msgspec
from msgspec.structs import replace

from celeriac.console import reads
from celeriac.console.context import PAGE_TIMEOUT_S, ConsoleContext
from celeriac.console.page import (
    ActionResult,
    ActionRoute,
    ConsoleSection,
    PageContent,
    PageRequest,
    PageRoute,
)
from celeriac.console.problems import fix_without_commands, problems_from_incidents
from celeriac.control.access.privacy import PrivacyRules
from celeriac.doctor import DoctorReport, Evidence, Finding, Incident
from celeriac.doctor.muting import mute_incident, unmute_incident
from celeriac.message.user_data import HIDDEN


class Findings(msgspec.Struct, frozen=True, kw_only=True):
    """The result of the health checks. If they could not run, `trouble` contains the error message."""

    examination: DoctorReport | None
    trouble: str | None


def show_doctor_findings(context: ConsoleContext, request: PageRequest) -> PageContent:
    """Run the health checks."""
    reading = reads.read_doctor_report(context, PAGE_TIMEOUT_S)
    privacy = context.privacy_rules_for(request.actor)
    findings, incidents = redact_findings(privacy, reading.value), redact_incidents(privacy, reading.value)
    return PageContent(
        Findings(
            examination=reading.value and replace(reading.value, findings=findings, incidents=incidents),
            trouble=reading.error,
        ),
        {"problems": problems_from_incidents(context, incidents)},
    )


def redact_findings(privacy: PrivacyRules, examination: DoctorReport | None) -> tuple[Finding, ...]:
    """Return the findings without the details that the user may not see."""
    return tuple(_redact(privacy, finding) for finding in (examination.findings if examination else ()))


def redact_incidents(privacy: PrivacyRules, examination: DoctorReport | None) -> tuple[Incident, ...]:
    """Return the incidents without the details that the user may not see."""
    return tuple(
        replace(
            each,
            cause=_redact(privacy, each.cause),
            related=tuple(_redact(privacy, it) for it in each.related),
            evidence=tuple(_redact_evidence(privacy, it) for it in each.evidence),
        )
        for each in (examination.incidents if examination else ())
    )


def _redact_evidence(privacy: PrivacyRules, evidence: Evidence) -> Evidence:
    if not (error := evidence.quoted_error):
        return evidence
    shown = privacy.redact_error(None, error) or HIDDEN
    return replace(evidence, text=evidence.text.replace(error, shown), quoted_error=shown)


def _redact(privacy: PrivacyRules, finding: Finding) -> Finding:
    # A message is also encrypted for a later task of its workflow, so the strictest rule applies.
    if error := finding.quoted_error:
        shown = privacy.redact_error(None, error) or HIDDEN
        finding = replace(finding, message=finding.message.replace(error, shown), quoted_error=shown)
    if not (finding.quoted_key and privacy.forbids_revealing_arguments()):
        return finding
    return replace(
        finding,
        message=finding.message.replace(f'"{finding.quoted_key}"', HIDDEN),
        fix=fix_without_commands(finding),
        facts={name: value for name, value in finding.facts.items() if value != finding.quoted_key},
        commands=(),
        remedies=(),
        quoted_key="",
    )


def mute(context: ConsoleContext, request: PageRequest) -> ActionResult:
    """Mute an incident."""
    until = request.future_time_parameter("until")
    reading = reads.read_doctor_report(context, PAGE_TIMEOUT_S)
    report = reading.value or reading.value_or_raise()
    incident = mute_incident(
        context.plan, report.incidents, request.path["incident"], request.form.get("reason", ""), until
    )
    return ActionResult(f'Muted "{incident.title}".', "/", {"until": until})


def unmute(context: ConsoleContext, request: PageRequest) -> ActionResult:
    """End the mute of an incident."""
    unmute_incident(context.plan, request.path["incident"])
    return ActionResult("The incident is no longer muted.", "/")


SECTION = ConsoleSection(
    [
        PageRoute(
            "/doctor",
            "doctor.html",
            show_doctor_findings,
            "The results of the health checks",
            Findings,
            "/doctor",
        )
    ],
    [
        ActionRoute(
            "/incidents/{incident}/mute",
            "mute",
            mute,
            "Mute an incident",
            {"reason": "Why it is muted.", "until": 'When the mute ends, such as "2h" or "18:00".'},
        ),
        ActionRoute("/incidents/{incident}/unmute", "mute", unmute, "End the mute of an incident"),
    ],
)
