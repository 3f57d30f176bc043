"""Load and report the previous day's sales each night."""

from datetime import UTC, date, datetime, timedelta
from zoneinfo import ZoneInfo

import celeriac
from service.database import DailySales, Session
from service.stand_ins import http

ZONE = ZoneInfo("Europe/Berlin")


@celeriac.task
def load_sales() -> None:
    day = celeriac.step("day", choose_day)
    cents = celeriac.step("load", load, day)
    celeriac.step("report", report, day, cents)


def choose_day() -> date:
    # "Run now" has no occurrence.
    moment = celeriac.occurrence() or datetime.now(UTC)
    return moment.astimezone(ZONE).date() - timedelta(days=1)


def load(day: date) -> int:
    response = http.get("https://shop.test/sales", params={"day": day.isoformat()})
    cents = sum(sale["cents"] for sale in response.raise_for_status().json())
    with Session.begin() as session:
        session.merge(DailySales(day=day, cents=cents))
    return cents


def report(day: date, cents: int) -> None:
    http.put(f"https://accounting.test/days/{day}", json={"cents": cents}).raise_for_status()
