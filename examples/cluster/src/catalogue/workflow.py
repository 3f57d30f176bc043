"""The refresh workflow: fetch and load the price lists concurrently, then publish the catalogue."""

import json

from celery import chain, chord
from sqlalchemy import func, select

import celeriac
from catalogue.data import load
from catalogue.rows import folder, prices, rows
from catalogue.sync import fetch

SUPPLIERS = ("bolts", "cables", "gears")


@celeriac.task(name="catalogue.workflow.refresh")
def refresh() -> str:
    """Start a refresh and return the ID of its final task."""
    return str(chord([chain(fetch.s(each), load.s()) for each in SUPPLIERS])(publish.s()).id)


@celeriac.task(name="catalogue.workflow.publish")
def publish(counts: list[int]) -> int:
    """Write the catalogue with each part's lowest price, and return the number of parts."""
    with rows() as connection:
        found = connection.execute(select(prices.c.part, func.min(prices.c.cents)).group_by(prices.c.part))
        lowest = {str(part): int(cents) for part, cents in found}
    made = folder(".") / "catalogue.json.part"
    made.write_text(json.dumps({"lists": len(counts), "parts": lowest}, indent=1))
    made.replace(folder(".") / "catalogue.json")
    return len(lowest)
