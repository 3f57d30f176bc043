"""Ranks users by the number of questions they asked."""

from sqlalchemy import text

import celeriac
from app.core.rows import rows


@celeriac.task
def refresh() -> int:
    """Recompute the leaderboard and return the number of users on it."""
    with rows() as db:
        db.execute(text("DELETE FROM leaderboard"))
        placed = db.execute(
            text("""
            INSERT INTO leaderboard (person, place, questions)
            SELECT person, rank() OVER (ORDER BY count(*) DESC), count(*) FROM answers GROUP BY person
            """)
        )
        return placed.rowcount
