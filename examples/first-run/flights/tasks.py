"""The pipeline's steps. Each writes its output atomically and is safe to run again."""

import csv
import json
from functools import lru_cache
from pathlib import Path
from typing import Any
from uuid import uuid4

import celeriac
from flights import store
from flights.rows import COLUMNS, Flight, MalformedRows, defects, flight_of, kind_of_weather
from flights.source import table

DATABASE = Path("flights.db")


@celeriac.task(name="flights.extract")
def extract(copy: str, first_row: int, start: int, end: int) -> str:
    """Extract a chunk from the working copy and return the chunk's path."""
    with Path(copy).open("rb") as file:
        file.seek(start)
        return _put("chunks", first_row, "csv", file.read(end - start).decode())


@celeriac.task(name="flights.validate")
def validate(chunk: str, repairs: dict[str, dict[str, str]] | None = None) -> str:
    """Validate every row of a chunk and return the path of the validated chunk.

    Args:
        chunk: The chunk's path.
        repairs: Replacement values by column, such as `{"tailnum": {"X1": "NA"}}`.

    Raises:
        MalformedRows: If any row is invalid.
    """
    rows, wrong = [], []
    for number, row in enumerate(_read(chunk), start=_first_row(chunk)):
        for column, readings in (repairs or {}).items():
            row[column] = readings.get(row[column], row[column])
        wrong += [f"row {number}: {defect}" for defect in defects(row, _carriers())]
        rows.append(",".join(row.values()))
    if wrong:
        raise MalformedRows("; ".join(wrong))
    return _put("sound", _first_row(chunk), "csv", "\n".join(rows) + "\n")


@celeriac.task(name="flights.transform")
def transform(chunk: str) -> str:
    """Convert validated rows to flight records with their weather, and return the output path."""
    flights = [
        flight_of(number, row, _weather()) for number, row in enumerate(_read(chunk), start=_first_row(chunk))
    ]
    return _put("transformed", _first_row(chunk), "json", json.dumps(flights))


@celeriac.task(name="flights.load")
def load(chunk: str) -> int:
    """Load a chunk's flights and return their count."""
    flights = [Flight(*values) for values in json.loads(Path(chunk).read_text())]
    store.load(DATABASE, _first_row(chunk), flights)
    return len(flights)


@celeriac.task(name="flights.summarise")
def summarise(loaded: list[int]) -> dict[str, Any]:
    """Summarize delays by airline and by weather. As the chord's body, this runs after every load."""
    store.note_summary(DATABASE, len(loaded), sum(loaded))
    names = {airline["carrier"]: airline["name"] for airline in table("airlines")}
    by_airline = [(names[code], *rest) for code, *rest in store.delays(DATABASE, "carrier")]
    return {"rows": sum(loaded), "airlines": by_airline, "weather": store.delays(DATABASE, "weather")}


def _read(chunk: str) -> list[dict[str, str]]:
    with Path(chunk).open(newline="") as file:
        return list(csv.DictReader(file, fieldnames=COLUMNS))


def _put(folder: str, first_row: int, suffix: str, text: str) -> str:
    """Write a file atomically, so that a reader never sees a partial file, even after a crash."""
    path = Path(folder) / f"{first_row:06}.{suffix}"
    path.parent.mkdir(exist_ok=True)
    half = path.with_suffix(f".{uuid4().hex}")
    half.write_text(text)
    half.replace(path)
    return str(path)


def _first_row(chunk: str) -> int:
    return int(Path(chunk).stem)


@lru_cache(maxsize=1)
def _carriers() -> dict[str, str]:
    return {airline["carrier"]: airline["name"] for airline in table("airlines")}


@lru_cache(maxsize=1)
def _weather() -> dict[tuple[str, str], str]:
    return {(each["origin"], each["time_hour"]): kind_of_weather(each) for each in table("weather")}
