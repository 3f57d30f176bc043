"""The logs of a task's attempts, as its page and `celeriac why` show them."""

import msgspec

from celeriac.control.explaining.repeats import explain_repeats
from celeriac.message.user_data import Content, Public
from celeriac.records import RunRecord, RunState
from celeriac.units import format_count


class LogLine(msgspec.Struct, frozen=True, kw_only=True):
    """A log line. `at` is in epoch seconds, `level` is the level name in `logging`, and `said` is the message."""

    at: float
    level: str
    said: str


class AttemptLog(msgspec.Struct, frozen=True, kw_only=True):
    """The end of one attempt's log.

    Attributes:
        attempt: Its position among the task's starts, or None if it is still running.
        state: The state in which it left the task.
        lines: Its last lines, oldest first.
        omitted: The number of earlier lines.
    """

    attempt: int | None
    state: Public[RunState]
    lines: Content[tuple[LogLine, ...]]
    omitted: int

    @property
    def title(self) -> str:
        """A heading, which says whether lines are missing."""
        name = "the running attempt" if self.attempt is None else f"attempt {self.attempt}"
        omitted = f" ({format_count(self.omitted, 'earlier line')} omitted)" if self.omitted else ""
        return f"Log of {name}{omitted}"


def recorded_logs(record: RunRecord | None) -> tuple[AttemptLog, ...]:
    """Return the log of each recorded attempt that has one, oldest first."""
    if record is None:
        return ()
    numbers = {repeat.at: repeat.number for repeat in explain_repeats(record)}
    starts = [event for event in record.run.history if event.state == "running"]
    logs = []
    for end in record.run.history:
        if end.detail is None or not end.detail.logs:
            continue
        # The next attempt can start before this one's end is reported, so the order of events does not identify it.
        began_at = end.detail.log_began_at or end.detail.logs[0][0]
        earlier = (start for start in starts if start.worker == end.worker and start.at <= end.at)
        start = min(earlier, key=lambda event: abs(event.at - began_at), default=end)
        logs.append(
            AttemptLog(
                attempt=numbers.get(start.at) or start.attempt or 1,
                state=end.state,
                lines=tuple(LogLine(at=at, level=level, said=said) for at, level, said in end.detail.logs),
                omitted=end.detail.logs_omitted,
            )
        )
    return tuple(sorted(logs, key=lambda log: log.lines[0].at))
