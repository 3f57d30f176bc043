"""Finds the environment variables that an application's code reads, but that its containers would not receive."""

import ast
import re
from collections.abc import Iterator

from celeriac.deploy.dependencies import entry_modules
from celeriac.deploy.env import compose_managed_servers, env_variables_to_forward
from celeriac.deploy.imports import follow_imports
from celeriac.deploy.targets import plans_by_environment
from celeriac.errors import PlanError
from celeriac.plan import Plan

#: The functions of the standard library, python-decouple, Starlette, django-environ and environs that read a variable.
_READER = re.compile(r"(\w+\.)?(getenv|environ\.get|config)|env(\.\w+)?")
_NAME = re.compile(r"[A-Z][A-Z0-9_]*")
#: The image, the container engine or Celeriac sets these.
_PROVIDED = re.compile(r"CELERIAC_\w+|PYTHON\w+|DJANGO_SETTINGS_MODULE|HOME|HOSTNAME|PATH")


def warn_of_variables_not_passed(plan: Plan) -> list[PlanError]:
    """Return a warning for each file that reads such variables. It would silently use its defaults for them."""
    known = {server.variable for server in compose_managed_servers(plan)}
    for variant in (plan, *plans_by_environment(plan).values()):
        known |= {variable.name for variable in env_variables_to_forward(variant)}
    warnings = []
    for file, tree in sorted(follow_imports(plan.folder, entry_modules(plan)).files.items()):
        if missing := {name for name in _variables_read(tree) if not _PROVIDED.fullmatch(name)} - known:
            known |= missing
            warnings.append(
                PlanError(
                    "PLAN-274",
                    f"the app reads variables that are not passed to containers: {', '.join(sorted(missing))}.",
                    at=str(file),
                    fix="list them under variables, secrets or optional in [deploy]",
                    severity="warning",
                )
            )
    return warnings


def _variables_read(tree: ast.AST) -> Iterator[str]:
    for node in ast.walk(tree):
        match node:
            case ast.Call(func=function, args=[ast.Constant(value=str(name)), *_]):
                if _NAME.fullmatch(name) and _READER.fullmatch(ast.unparse(function)):
                    yield name
            case ast.Subscript(value=mapping, slice=ast.Constant(value=str(name)), ctx=ast.Load()):
                if _NAME.fullmatch(name) and ast.unparse(mapping) in ("environ", "os.environ"):
                    yield name
