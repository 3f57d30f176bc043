"""Finds the calls that have a key in a shared limit, which counts by another argument than their own `key`."""

from celery import Celery

from celeriac.app.pending_stores import PendingTasks
from celeriac.control.erasing.targets import Targets, in_chunks
from celeriac.flow.limit_keys import separate_keys
from celeriac.pending import TaskFilter
from celeriac.plan import Plan
from celeriac.records import DeadLetterStore, LetterFilter
from celeriac.runtime import effective_task_policy


def add_calls_with_limit_key(plan: Plan, app: Celery, letters: DeadLetterStore, targets: Targets) -> None:
    """Add the waiting and the dead calls. The history has only a task's own key, so the others are a gap."""
    policies = {name: effective_task_policy(plan, app, name) for name in sorted(app.tasks)}
    tasks = [name for name, policy in policies.items() if separate_keys(plan, policy)]
    if not tasks:
        return
    keys = set(targets.keys)
    found: set[str] = set()
    with PendingTasks.of(app) as pending:
        for name in tasks:
            scan = pending.scan(TaskFilter(task=name))
            found.update(task.id for task in scan.tasks if keys.intersection(task.limit_keys.values()))
    targets.waiting |= found
    for name in tasks:
        for chunk in in_chunks(letters.ids(LetterFilter(task=name))):
            for letter in letters.find_for_list(LetterFilter(ids=chunk), len(chunk)):
                if keys.intersection(letter.to_message().limit_keys.values()):
                    found.add(letter.task_id or letter.id)
    # A value that is the own key of some tasks is not a limit's key, unless both count by the same argument.
    arguments = {path for name in tasks for path in separate_keys(plan, policies[name]).values()}
    is_same_kind = any(policy.key in arguments for policy in policies.values())
    if found - targets.ids or not targets.ids or is_same_kind:
        targets.gaps.append(
            f"The key of a shared limit finds only the waiting and dead calls of {', '.join(tasks)}. "
            "Erase their other calls by id, or by their own key."
        )
    targets.ids |= found
