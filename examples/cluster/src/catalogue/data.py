"""Tasks that load price lists and forecast prices."""

import csv
from dataclasses import dataclass

from sqlalchemy import delete, insert

import celeriac
from catalogue.rows import folder, prices, rows


@celeriac.task(name="catalogue.data.load")
def load(name: str) -> int:
    """Replace a supplier's stored prices with a price list, and return the number of prices."""
    supplier = name.removesuffix(".csv")
    with (folder("lists") / name).open(newline="") as file:
        found = [
            {"supplier": supplier, "part": row["part"], "cents": round(float(row["price"]) * 100)}
            for row in csv.DictReader(file)
        ]
    with rows() as connection:
        connection.execute(delete(prices).where(prices.c.supplier == supplier))
        connection.execute(insert(prices), found)
    return len(found)


@dataclass(frozen=True)
class Trend:
    """The prices of a part in cents, week by week."""

    part: str
    cents: tuple[int, ...]

    def next(self) -> float:
        """Extrapolate the least-squares line by one week."""
        count = len(self.cents)
        middle, mean = (count - 1) / 2, sum(self.cents) / count
        spread = sum((week - middle) ** 2 for week in range(count))
        rise = sum((week - middle) * (price - mean) for week, price in enumerate(self.cents)) / spread
        return mean + rise * (count - middle)


@celeriac.task(name="catalogue.data.forecast")
def forecast(trend: Trend) -> int:
    """Return the forecast for next week's price, in cents."""
    return round(trend.next())
