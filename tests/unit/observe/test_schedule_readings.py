"""What a scrape says of schedules: how late the last fire was, and how long one is overdue."""

import time
from pathlib import Path

from celeriac.observe.metrics import names
from celeriac.observe.metrics.exposition import LiveMetricSources
from celeriac.observe.metrics.sources import BrokerQueueStates, ScheduleReading
from celeriac.plan import Plan


def read(folder: Path, **schedules: ScheduleReading) -> dict[str, dict[str, float]]:
    """Give metric -> schedule -> value."""
    sources = LiveMetricSources(
        Plan(folder=folder),
        broker=lambda: BrokerQueueStates(queues=()),
        letters=dict,
        schedules=lambda: schedules,
    )
    found = sources.read_all_sources()
    return {
        family.name: {labels[0]: values[0] for labels, values in found[family].items()}
        for family in (names.SCHEDULE_LAG, names.SCHEDULE_SENT, names.SCHEDULE_OVERDUE)
    }


def test_lag_is_the_delay_of_the_last_sent_occurrence(tmp_path: Path) -> None:
    found = read(
        tmp_path,
        late=ScheduleReading(slot=1000.0, sent_at=1007.5, due_at=None),
        # The clock of the host that sent it was behind.
        early=ScheduleReading(slot=1000.0, sent_at=999.9, due_at=None),
        never=ScheduleReading(slot=None, sent_at=None, due_at=None),
    )
    assert found["celeriac_schedule_lag_seconds"] == {"late": 7.5, "early": 0.0}
    assert found["celeriac_schedule_last_sent_timestamp_seconds"] == {"late": 1007.5, "early": 999.9}
    assert found["celeriac_schedule_overdue_seconds"] == {"late": 0.0, "early": 0.0, "never": 0.0}


def test_unsent_occurrence_is_overdue_since_its_due_time(tmp_path: Path) -> None:
    due = ScheduleReading(slot=None, sent_at=None, due_at=time.time() - 30)
    overdue_s = read(tmp_path, daily=due)["celeriac_schedule_overdue_seconds"]["daily"]
    assert 29.99 <= overdue_s <= time.time() - due.due_at + 0.01
