"""The minimal plan that `celeriac init` writes for a directory without a Celery app."""

import json
from pathlib import Path

from celeriac.errors import AdoptError
from celeriac.onboarding.adopting.discovery import find_module_level_celery_apps, find_task_modules
from celeriac.onboarding.adopting.writing import to_valid_plan_name

_PLAN = """\
[celeriac]
name = "{name}"
imports = {imports}
# The default broker is a SQLite file in .celeriac/. To use a server, set CELERY_BROKER_URL or:
# broker = "redis://localhost:6379/0"

[queues.default]

[pools.default]
queues = ["default"]
"""
_EXAMPLE_TASKS = """\
import celeriac


@celeriac.task
def add(x: int, y: int) -> int:
    return x + y
"""


def starter_plan_and_task_files(folder: Path) -> dict[str, str]:
    """Return the files to create, by name: a plan, and an example `tasks.py` if the directory has no tasks.

    Raises:
        AdoptError: If the directory has its own Celery app, whose settings a minimal plan would ignore.
    """
    if apps := list(find_module_level_celery_apps(folder)):
        raise AdoptError(
            "ADOPT-155",
            "this directory already has a Celery app, and a minimal plan would not use its broker or queues.",
            at=apps[0].at,
            fix="run `celeriac adopt`, which writes a plan for the existing app",
        )
    imports = find_task_modules(folder, containing="celer")
    has_tasks = bool(imports) or (folder / "tasks.py").exists() or (folder / "tasks").is_dir()
    plan = _PLAN.format(
        name=to_valid_plan_name(folder.name), imports=json.dumps(imports or ["tasks"], ensure_ascii=False)
    )
    return {"celeriac.toml": plan} if has_tasks else {"celeriac.toml": plan, "tasks.py": _EXAMPLE_TASKS}
