"""Validation of the payload store's location."""

from celeriac.plan.model import Plan
from celeriac.plan.report import ProblemReport
from celeriac.system.patterns import LazyPattern

_LOCATION = LazyPattern(r"s3://[A-Za-z0-9][\w.-]{2,}(/[^?#\0]*)?|file:///[^?#\0]+|[^:\0\s][^:\0]*")


def validate_payload_store(plan: Plan, report: ProblemReport) -> None:
    """Report a store that is neither a bucket nor a directory."""
    if plan.payloads is not None and not _LOCATION.fullmatch(plan.payloads.store):
        report.add(
            ("payloads", "store"),
            "PLAN-340",
            "the payload store is neither an S3 bucket nor a directory.",
            known=("s3://bucket/prefix", "file:///srv/payloads", "data/payloads"),
            fix="write it in one of these forms; S3's credentials, region and endpoint go in AWS_* variables",
        )
