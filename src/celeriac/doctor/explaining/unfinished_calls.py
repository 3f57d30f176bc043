"""What has become of the calls that workers received but did not run to an end."""

from collections import Counter
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from celeriac.control.explaining.repeats import describe_interruption
from celeriac.records import RunRecord


class Fate(NamedTuple):
    """An end other than success or failure. `title` continues the task's name, and `event` a number of its calls."""

    title: str
    event: str
    fix: str
    is_trouble: bool = True


_REFUSED = Fate(
    "is being rejected instead of running",
    "were rejected, or became dead letters without starting",
    "compare the serializer, keys and code of its sender with those of the workers; then replay the dead letters",
)
_MERGED = Fate(
    "is being merged into other calls instead of running",
    "were dropped as duplicates",
    "check that its key still differs between calls, and that the call which holds the key can end",
    is_trouble=False,
)
_REVOKED = Fate(
    "is being cancelled instead of running",
    "were revoked",
    "find the operator or the code that revokes them, and check that the sender does not reuse task ids",
    is_trouble=False,
)
#: Limits, breakers and pauses have their own rules.
BLOCKED = {
    reason: Fate("is blocked instead of running", f"are waiting for {awaited}", fix, is_trouble=False)
    for reason, awaited, fix in (
        (
            "duplicate",
            "an earlier call with the same key",
            "find that call with `celeriac why`, and finish or cancel it",
        ),
        ("dependency", "another task", "find that task with `celeriac why`, and see why it has not ended"),
        ("event", "an event", "check the process that reports the event, and the name and key that it uses"),
    )
}
_REQUEUE_FIXES = {
    "requeue": "fix the cause of their error; a requeued call runs again at once, so use retry for a passing fault",
    "lease": "check the network between the workers and the broker, and whether the workers are being suspended",
}


def find_fate(
    records: Sequence[RunRecord], since: float, least: float
) -> tuple[Fate, list[RunRecord]] | None:
    """Return the most common fate and the calls that have had it, if it has occurred at least `least` times."""
    fates = [list(_fates_of(record, since)) for record in records]
    for fate, count in Counter(fate for own in fates for fate in own).most_common(1):
        if count >= least:
            return fate, [record for record, own in zip(records, fates, strict=True) if fate in own]
    return None


def _fates_of(record: RunRecord, since: float) -> Iterator[Fate]:
    state = record.outcome.state
    if state == "revoked":
        yield _MERGED if record.detail("merged_into") else _REVOKED
    elif state == "rejected" or (state in ("failed", "dead") and record.outcome.started_at is None):
        yield _REFUSED
    elif (reason := record.run.history[-1].blocked) in BLOCKED:
        yield BLOCKED[reason]
    for event in record.run.history:
        kind, cause = describe_interruption(event) or ("", "")
        if kind in _REQUEUE_FIXES and event.at >= since and not event.blocked:
            yield Fate("keeps returning to its queue", f"went back because {cause}", _REQUEUE_FIXES[kind])
