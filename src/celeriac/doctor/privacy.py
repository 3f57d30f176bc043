"""Findings and incidents without the task data that a user may not see."""

from __future__ import annotations

from msgspec.structs import replace

from celeriac.control.access.privacy import PrivacyRules
from celeriac.doctor.examination import DoctorReport
from celeriac.doctor.finding import Finding
from celeriac.doctor.incidents import Evidence, Incident
from celeriac.message.user_data import HIDDEN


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
        fix=finding.fix_without_commands,
        facts={name: value for name, value in finding.facts.items() if value != finding.quoted_key},
        commands=(),
        remedies=(),
        quoted_key="",
    )
