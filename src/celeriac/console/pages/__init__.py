"""The route table, which lists the pages and actions of each section."""

from celeriac.console.page import ConsoleSection
from celeriac.console.pages import (
    approvals,
    audit,
    doctor,
    edit,
    failures,
    group_edit,
    limits,
    metrics,
    operations,
    overview,
    queues,
    schedules,
    send,
    task,
    task_actions,
    tasks,
    workers,
    workflows,
)

SECTIONS: tuple[ConsoleSection, ...] = (
    overview.SECTION,
    failures.SECTION,
    group_edit.SECTION,
    tasks.SECTION,
    task.SECTION,
    task_actions.SECTION,
    approvals.SECTION,
    edit.SECTION,
    send.SECTION,
    metrics.SECTION,
    queues.SECTION,
    workers.SECTION,
    schedules.SECTION,
    workflows.SECTION,
    limits.SECTION,
    doctor.SECTION,
    operations.SECTION,
    audit.SECTION,
)
