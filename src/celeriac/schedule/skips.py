"""The future occurrences that an operator has skipped.

A skip is listed in `ScheduleState.skips`, so that it can be undone, and can follow its run to new times. If it is the
next occurrence, `settled` also moves past it, which is all that an earlier release's beat reads.
"""

from msgspec.structs import replace

from celeriac.schedule.ledger import ScheduleState
from celeriac.schedule.slots import ScheduleTimes

#: An edit that moves a skipped run by less than this still means the same run.
_SAME_RUN_S = 86_400.0


def future_skips(entry: ScheduleState, since: float) -> list[float]:
    """Return the skipped occurrences after `since`, earliest first."""
    # Earlier releases recorded a skip only in `recent`.
    recorded = (occurrence for occurrence, outcome in entry.recent if outcome == "skipped")
    return sorted(occurrence for occurrence in {*entry.skips, *recorded} if occurrence > since)


def add_skip(entry: ScheduleState, occurrence: float, since: float) -> ScheduleState:
    """Return the state with one more skipped occurrence."""
    return replace(
        entry,
        skips=(*future_skips(entry, since), occurrence),
        skipped=entry.skipped + 1,
        recent=entry.recent_with(occurrence, "skipped"),
    )


def remove_skips(entry: ScheduleState, since: float) -> ScheduleState:
    """Return the state in which the occurrences after `since` are sent again."""
    skips = future_skips(entry, since)
    if not skips:
        return entry
    return replace(
        entry,
        settled=min(entry.settled, max(since, entry.last_slot or 0.0)),
        skips=tuple(occurrence for occurrence in entry.skips if occurrence <= since),
        skipped=max(entry.skipped - len(skips), 0),
        recent=tuple(handled for handled in entry.recent if handled[0] not in skips),
    )


def restore_skips(
    entry: ScheduleState, skips: list[float], times: ScheduleTimes, since: float
) -> ScheduleState:
    """Apply the skips of a schedule's former times to its new ones. Each goes to the nearest occurrence."""
    since = max(since, entry.settled)
    moved = {_find_same_run(times, skip, since) for skip in skips}
    for occurrence in sorted(filter(None, moved)):
        entry = add_skip(entry, occurrence, since)
        if occurrence == times.next_occurrence_after(entry.settled):
            entry = replace(entry, settled=occurrence)
    return entry


def _find_same_run(times: ScheduleTimes, skip: float, since: float) -> float | None:
    neighbours = times.latest_occurrence_in_range(skip, since), times.next_occurrence_after(max(skip, since))
    nearest = min(filter(None, neighbours), key=lambda occurrence: abs(occurrence - skip), default=None)
    if nearest is None or abs(nearest - skip) >= _SAME_RUN_S:
        return None
    # Whoever gives a one-off schedule a new time wants it to run.
    is_only_run = times.next_occurrence_after(nearest) is None
    return None if is_only_run and nearest != skip else nearest
