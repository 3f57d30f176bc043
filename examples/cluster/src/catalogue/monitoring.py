"""A task that checks whether the catalogue is up to date."""

import time

import structlog

import celeriac
from catalogue.rows import folder

_OLD_S = 2 * 3600
logger = structlog.get_logger(__name__)


@celeriac.task(name="catalogue.monitoring.check")
def check() -> None:
    """Log a warning if the catalogue has not been refreshed for two hours."""
    made = folder(".") / "catalogue.json"
    if not made.exists() or time.time() - made.stat().st_mtime > _OLD_S:
        logger.warning("the catalogue is outdated: check that catalogue.workflow.refresh is running")
