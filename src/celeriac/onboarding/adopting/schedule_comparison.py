"""The result of `next_calls`, which a snapshot holds without importing Celery."""

import msgspec


class ScheduleComparison(msgspec.Struct, kw_only=True):
    """The number of schedules whose next calls were compared, those that differ, and what was left out.

    Attributes:
        differences: Each schedule's name, with its next call under Celery's scheduler and under Celeriac's.
    """

    count: int = 0
    differences: list[tuple[str, str, str]] = []
    not_compared: list[str] = []
