"""Validation of encryption keys and authorized senders."""

from celeriac.plan.model import Plan
from celeriac.plan.report import PlanPath, ProblemReport, truncate_text
from celeriac.redaction import shell_quote
from celeriac.system.patterns import LazyPattern

#: 32 bytes in URL-safe base64.
_KEY = LazyPattern(r"[A-Za-z0-9_-]{43}=\Z")


def validate_keys_and_senders(plan: Plan, report: ProblemReport) -> None:
    """Report missing or malformed keys, and undeclared senders."""
    security = plan.security
    encrypted: list[PlanPath] = [("security", "encrypt")] if security.encrypt else []
    encrypted += [("tasks", glob, "encrypt") for glob, policy in plan.tasks.items() if policy.encrypt]
    if encrypted and not security.keys:
        report.add(
            encrypted[0],
            "PLAN-170",
            "encryption is enabled but no key is configured, so encrypted tasks cannot be sent or run.",
            fix='write keys = "${CELERIAC_KEYS:-}" in [security], and set the variable to the output of '
            "`celeriac keys new`",
            severity="warning",
            needs=[("security", "keys")],
        )
    for key in security.keys.replace(",", " ").split():
        _check_cryptographic_key_format(report, ("security", "keys"), key)
    if security.signing_key:
        _check_cryptographic_key_format(
            report, ("security", "signing_key"), security.signing_key, security.sender or "NAME"
        )
    for name, sender in security.senders.items():
        if sender.key:
            _check_cryptographic_key_format(report, ("security", "senders", name, "key"), sender.key, name)
    if security.senders and security.sender and security.sender not in security.senders:
        report.add(
            ("security", "sender"),
            "PLAN-172",
            f'this process is configured as sender "{truncate_text(security.sender)}", which is not declared.',
            known=tuple(security.senders),
            fix="use a name declared under [security.senders]",
        )


def _check_cryptographic_key_format(
    report: ProblemReport, path: PlanPath, key: str, sender: str = ""
) -> None:
    """Report a malformed key without revealing it. Pass `sender` for signing keys."""
    if not _KEY.match(key):
        report.add(
            path,
            "PLAN-171",
            f"{path[-1]} does not contain a valid key.",
            fix=f"generate a key: celeriac keys new{f' --sender {shell_quote(sender)}' if sender else ''}",
        )
