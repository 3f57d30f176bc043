"""Exports a day's questions and answers as a fine-tuning dataset."""

import json
from datetime import UTC, date, datetime, time, timedelta

from sqlalchemy import text

import celeriac
from app.core.rows import rows
from app.core.settings import settings


@celeriac.task
def export_day(day: str) -> tuple[str, int]:
    """Write a day's answers as JSON lines, and return the file's path and line count.

    Args:
        day: A UTC date, such as "2026-03-02".
    """
    begin = datetime.combine(date.fromisoformat(day), time(), UTC)
    with rows() as db:
        asked = db.execute(
            text("""
            SELECT question, answer FROM answers WHERE asked_at >= :begin AND asked_at < :end ORDER BY asked_at, id
            """),
            {"begin": begin.timestamp(), "end": (begin + timedelta(days=1)).timestamp()},
        ).fetchall()
    path = settings().folder("datasets") / f"{day}.jsonl"
    draft = path.with_suffix(".draft")
    with draft.open("w") as file:
        for question, answer in asked:
            messages = [{"role": "user", "content": question}, {"role": "assistant", "content": answer}]
            file.write(json.dumps({"messages": messages}) + "\n")
    draft.replace(path)
    return str(path), len(asked)


@celeriac.task
def export_yesterday() -> tuple[str, int]:
    """Export the previous UTC day."""
    yesterday = (datetime.now(UTC) - timedelta(days=1)).date()
    written: tuple[str, int] = export_day(yesterday.isoformat())
    return written
