"""Running the plan's release command once for each version, however many hosts start at the same time."""

import hashlib
import os
import shlex
import subprocess
import sys
from importlib import metadata
from pathlib import Path

from celeriac.control.fleet.deployments import compute_deployment_id, run_once
from celeriac.errors import CommandError, DeployError
from celeriac.plan import Plan
from celeriac.plan.reading import DJANGO_SETTINGS_VARIABLE


def run_release_command_once(plan: Plan) -> bool:
    """Run `[deploy].release` unless it has succeeded for this version, and return whether this call ran it.

    Raises:
        CommandError: If the plan has no release command (UP-120).
        DeployError: If the command fails (DEPLOY-017). The next call runs it again.
        CoordinationError: If the coordination store is unavailable.
    """
    if not plan.deploy.release:
        raise CommandError(
            "UP-120",
            "the plan has no release command",
            at=str(plan.source) if plan.source else None,
            fix='write release = "python manage.py migrate", or your own command, in [deploy]',
        )
    return run_once(plan, f"release:{_version_id(plan)}", lambda: _run_command(plan))


def _version_id(plan: Plan) -> str:
    # An upgraded package can bring migrations of its own.
    packages = sorted({f"{package.name}=={package.version}" for package in metadata.distributions()})
    parts = [compute_deployment_id(plan, (".py", ".sql")), plan.deploy.image, *packages]
    return hashlib.sha256("\0".join(parts).encode()).hexdigest()[:32]


def _run_command(plan: Plan) -> None:
    variables = {
        **({DJANGO_SETTINGS_VARIABLE: plan.django_settings} if plan.django_settings else {}),
        **os.environ,
        "PATH": os.pathsep.join([str(Path(sys.executable).parent), *os.get_exec_path()]),
    }
    # The command may read the plan too.
    if plan.environment:
        variables["CELERIAC_ENV"] = plan.environment
    try:
        done = subprocess.run(  # noqa: S603 - the plan's own command, without a shell
            shlex.split(plan.deploy.release), cwd=plan.folder, env=variables, check=False
        )
        problem = f"exited with code {done.returncode}" if done.returncode else ""
    except OSError as error:
        problem = f"cannot be started: {error.strerror}"
    if problem:
        raise DeployError(
            "DEPLOY-017",
            f"the release command `{plan.deploy.release}` {problem}",
            at=f"{plan.source}, [deploy].release",
            fix="correct the command or the cause of its failure, and run it again",
        )
