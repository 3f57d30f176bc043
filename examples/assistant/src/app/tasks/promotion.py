"""Adds frequently asked questions to the list of known questions."""

from sqlalchemy import text

import celeriac
from app.core.rows import rows


@celeriac.task
def promote(least: int = 3) -> int:
    """Store each question asked at least `least` times with its newest answer, and return the count."""
    with rows() as db:
        promoted = db.execute(
            text("""
            INSERT INTO promoted (question, answer, times)
            SELECT question, answer, times FROM (
                SELECT lower(trim(question)) AS question, answer,
                    count(*) OVER (PARTITION BY lower(trim(question))) AS times,
                    row_number() OVER (PARTITION BY lower(trim(question)) ORDER BY asked_at DESC, id) AS newest
                FROM answers) AS asked
            WHERE times >= :least AND newest = 1
            ON CONFLICT (question) DO UPDATE SET answer = excluded.answer, times = excluded.times
            """),
            {"least": least},
        )
        return promoted.rowcount
