"""Records permanently failed tasks for review. `celeriac dead` and the console can replay them."""

import time

import structlog
from sqlalchemy import delete, insert

import celeriac
from catalogue.rows import reviews, rows

logger = structlog.get_logger(__name__)


@celeriac.task(name="catalogue.review.handle_dead_letter")
def handle_dead_letter(task_id: str, reason: str) -> None:
    """Add a dead letter to the review list."""
    with rows() as connection:
        connection.execute(delete(reviews).where(reviews.c.task_id == task_id))
        connection.execute(insert(reviews).values(task_id=task_id, reason=reason, noted_at=time.time()))
    logger.error("a failed task needs review", failed_task_id=task_id, reason=reason)
