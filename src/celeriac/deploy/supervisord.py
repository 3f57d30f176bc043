"""The supervisord renderer: one program for each pool and supporting process, all in one group."""

import re
import shlex

from celeriac.deploy.env import fixed_variables
from celeriac.deploy.systemd import host_command, host_project_folder, system_user_name
from celeriac.deploy.targets import require_unique_service_names
from celeriac.deploy.units import (
    DeploymentUnit,
    deployment_units,
    generated_file_header_comment,
    initial_replicas,
    round_up_to_seconds,
)
from celeriac.plan import Plan

_HEAD = """; {written}
; The plan's variables are inherited from supervisord's environment, so this file contains no secrets.
"""
_PROGRAM = """
[program:{program}]
command={command}
process_name={process}
numprocs={count}
numprocs_start=1
directory={folder}
user={user}
environment={environment}
autostart=true
autorestart=true
startsecs=5
; Keep retrying for days, so that a long broker outage does not stop the program permanently.
startretries=1000
stopsignal=TERM
; {stop_reason}, plus 5s
stopwaitsecs={stop_s}
; Send SIGTERM only to the main process, which drains. Send SIGKILL to its children too.
stopasgroup=false
killasgroup=true
stdout_logfile=NONE
stderr_logfile=/var/log/supervisor/%(program_name)s-%(process_num)d.log
stderr_logfile_maxbytes=20MB
stderr_logfile_backups=5
"""


def render(plan: Plan) -> dict[str, str]:
    """Return NAME.conf, for a directory that supervisord includes."""
    parts = [_HEAD.format(written=generated_file_header_comment(plan, "supervisor"))]
    if plan.deploy.release:
        parts.append(
            "; supervisord cannot wait for a command. Run `celeriac release` before it starts a new version.\n"
        )
    running = [unit for unit in deployment_units(plan) if initial_replicas(unit)]
    require_unique_service_names(plan, "supervisor", ((unit.name, unit.title) for unit in running))
    parts += [_supervisord_program_section(plan, unit) for unit in running]
    programs = ",".join(f"{plan.name}-{unit.title}" for unit in running)
    parts.append(f"\n[group:{plan.name}]\nprograms={programs}\n")
    return {f"{plan.name}.conf": "".join(parts)}


def _supervisord_program_section(plan: Plan, unit: DeploymentUnit) -> str:
    # supervisord expands "%", and a space before ";" or "#" starts a comment, even inside quotes.
    command = re.sub(r" (?=[;#])", " ''", shlex.join(host_command(plan, unit))).replace("%", "%%")
    if unit.kind == "worker":
        command += " --replica %(process_num)d"
    environment = "".join(f'{name}="{value}",' for name, value in fixed_variables(plan).items())
    return _PROGRAM.format(
        program=f"{plan.name}-{unit.title}",
        folder=host_project_folder(plan),
        user=system_user_name(plan),
        command=command,
        process="%(program_name)s-%(process_num)d",
        count=initial_replicas(unit),
        environment=f'{environment}PYTHONUNBUFFERED="1"',
        stop_reason=unit.stop_reason,
        stop_s=round_up_to_seconds(unit.stop_after),
    )
