"""The file watcher for `celeriac up --reload`."""

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Literal

from watchfiles import Change, PythonFilter, awatch

type Edited = Literal["code", "plan"]


class CodeAndPlanFileFilter(PythonFilter):
    """Accepts Python files and the plan, except in virtual environments and in build or state directories."""

    ignore_dirs = (*PythonFilter.ignore_dirs, ".celeriac", "venv", "build", "dist")

    def __init__(self, plan: Path | None) -> None:
        super().__init__()
        self._plan = None if plan is None else str(plan)

    def __call__(self, change: Change, path: str) -> bool:
        return path == self._plan or super().__call__(change, path)


async def watch_code_and_plan_changes(folder: Path, plan: Path | None) -> AsyncIterator[Edited]:
    """Yield once for each batch of changes under `folder`: "plan" if the plan file changed, and otherwise "code"."""
    folder, plan = folder.resolve(), plan.resolve() if plan else None
    async for changes in awatch(folder, watch_filter=CodeAndPlanFileFilter(plan), debounce=400, step=50):
        yield "plan" if plan is not None and any(path == str(plan) for _, path in changes) else "code"
