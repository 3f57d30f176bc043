"""Write the comparison of the executors into docs/reference/executors.md. With --check, fail if it is not current."""

from __future__ import annotations

import sys
from pathlib import Path

from celeriac.plan.executors import EXECUTORS, TIME_LIMITS, ExecutorCapabilities

PAGE = Path(__file__).resolve().parents[1] / "docs/reference/executors.md"
_START, _END = "<!-- generated from plan/executors.py -->\n\n", "\n<!-- end of the generated table -->"
_COLUMNS = (
    "Executor",
    "Use it for",
    "Typical concurrency",
    "Stops a running task",
    *(f"`{limit}`" for limit in TIME_LIMITS),
    "Slot recycling (such as `max_tasks_per_child`) and `autoscale`",
)


def render_table() -> str:
    """Return the table in Markdown."""
    rows = [_COLUMNS, ("---",) * len(_COLUMNS), *map(_cells, EXECUTORS.values())]
    return "".join(f"| {' | '.join(row)} |\n" for row in rows)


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


def main(arguments: list[str]) -> int:
    text = PAGE.read_text()
    current = text[: text.index(_START)] + _START + render_table() + text[text.index(_END) :]
    if "--check" not in arguments:
        PAGE.write_text(current)
    elif text != current:
        print("docs/reference/executors.md is not current: run `make docs`", file=sys.stderr)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
