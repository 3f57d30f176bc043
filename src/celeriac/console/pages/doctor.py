"""The findings of `celeriac doctor`."""

from __future__ import annotations

import msgspec
from msgspec.structs import replace

from celeriac.console import reads
from celeriac.console.context import PAGE_TIMEOUT_S, ConsoleContext
from celeriac.console.page import ConsoleSection, PageContent, PageRequest, PageRoute
from celeriac.console.problems import problems_from_findings
from celeriac.control.privacy import PrivacyRules
from celeriac.doctor import DoctorReport, Finding

#: Rules about the plan, servers, workers and schedules. Others may quote a task's key or error message.
_CODES_WITHOUT_TASK_DATA = (
    "PLAN-",
    "APP-",
    "DOC-0",
    "DOC-1",
    "DOC-2",
    "DOC-3",
    "DOC-4",
    "DOC-502",
    "DOC-503",
)


class Findings(msgspec.Struct, frozen=True, kw_only=True):
    """The result of the health checks. If they could not run, `trouble` contains the error message."""

    examination: DoctorReport | None
    trouble: str | None


def show_doctor_findings(context: ConsoleContext, request: PageRequest) -> PageContent:
    """Run the health checks."""
    reading = reads.read_doctor_report(context, PAGE_TIMEOUT_S)
    findings = redact_findings(context.privacy_rules_for(request.actor), reading.value)
    return PageContent(
        Findings(
            examination=reading.value and replace(reading.value, findings=findings), trouble=reading.error
        ),
        {"problems": problems_from_findings(context, findings)},
    )


def redact_findings(privacy: PrivacyRules, examination: DoctorReport | None) -> tuple[Finding, ...]:
    """Return the findings without the details that the user may not see."""
    findings = examination.findings if examination else ()
    if not privacy.forbids_revealing_arguments():
        return findings
    return tuple(
        finding
        if finding.code.startswith(_CODES_WITHOUT_TASK_DATA)
        else replace(
            finding,
            at="tasks",
            message=f'Check "{finding.rule}" has a finding, which is hidden because it may contain arguments.',
            facts={},
            commands=(),
            fix="ask an administrator to look at this page",
            subject=None if finding.subject and finding.subject.kind == "limit" else finding.subject,
            remedies=tuple(remedy for remedy in finding.remedies if not remedy.target.startswith("key:")),
        )
        for finding in findings
    )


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
    ]
)
