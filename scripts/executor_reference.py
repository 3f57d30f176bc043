"""Write the comparison of the executors into docs/reference/executors.md. With --check, fail if it is not current."""

import sys
from pathlib import Path

from generated_table import update_table

from celeriac.plan.executors import EXECUTORS, TIME_LIMITS, ExecutorCapabilities

PAGE = Path(__file__).resolve().parents[1] / "docs/reference/executors.md"
_COLUMNS = (
    "Executor",
    "Use it for",
    "Typical concurrency",
    "Stops a running task",
    *(f"`{limit}`" for limit in TIME_LIMITS),
    "Slot recycling (such as `max_tasks_per_child`) and `autoscale`",
)


def _cells(executor: ExecutorCapabilities) -> tuple[str, ...]:
    yes = "yes, when it next waits" if executor.is_cooperative else "yes"
    if executor.needs_coroutines:
        yes = "yes, at an `await`"
    return (
        f"`{executor.name}`" + (f" (extra `{executor.extra}`)" if executor.extra else ""),
        executor.use,
        executor.typical_concurrency,
        yes if executor.interrupts else "no",
        *(yes if limit in executor.time_limits else "no" for limit in TIME_LIMITS),
        "yes" if executor.has_processes else "no",
    )


if __name__ == "__main__":
    sys.exit(update_table(PAGE, "plan/executors.py", _COLUMNS, map(_cells, EXECUTORS.values()), sys.argv[1:]))
