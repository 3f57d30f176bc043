"""The deployment files of the examples. Only those for Compose are committed, so tests generate the others."""

from functools import cache

from applications.example import EXAMPLES
from celeriac.deploy.targets import read_plan_with_variable_defaults, render
from celeriac.plan import Plan

#: The examples that have a production environment.
DEPLOYED = sorted(folder.parents[1].name for folder in EXAMPLES.glob("*/deploy/compose"))


def production_plan(example: str) -> Plan:
    return read_plan_with_variable_defaults(EXAMPLES / example / "celeriac.toml", "production")


@cache
def render_example(example: str, target: str) -> dict[str, str]:
    """Return the files of an example's `deploy/TARGET` directory, by path."""
    return render(production_plan(example), target)
