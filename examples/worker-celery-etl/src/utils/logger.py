"""Logging helpers."""

import logging

from celery.utils.log import get_task_logger


def get_logger(name: str) -> logging.Logger:
    """Return a module's logger. Inside a task, its records include the task name, ID, queue and attempt.

    The plan's [logs] table sets the format and level. LOG_FORMAT=json writes one JSON object per line.
    """
    return get_task_logger(name)
