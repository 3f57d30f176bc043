"""The systemd renderer: a template unit for each pool, a service for each other process, and one target for all."""

from __future__ import annotations

from celeriac.deploy.units import (
    DeploymentUnit,
    deployment_units,
    generated_file_header_comment,
    initial_replicas,
    round_up_to_seconds,
    worker_resources,
)
from celeriac.deploy.yaml import CommentedValue
from celeriac.errors import CANNOT_START
from celeriac.plan import Plan
from celeriac.plan.rules.deploying import USER_NAME
from celeriac.plan.topology import to_dns_label

_SERVICE = """[Unit]
Description={title} of {name}
PartOf={name}.target
After=network-online.target
Wants=network-online.target
# Restart indefinitely, so that a long broker outage does not stop the unit permanently.
StartLimitIntervalSec=0

[Service]
# The process notifies systemd when it is ready.
Type=notify
NotifyAccess=main
User={user}
Group={user}
WorkingDirectory={folder}
# The plan's variables, including secrets. systemd reads this file as root, so it can have mode 600.
EnvironmentFile=-/etc/{name}/environment
{environment}ExecStart={folder}/.venv/bin/{command}
Restart=always
RestartSec=2
# Exit code 78 is a configuration error, such as a missing package. The log explains how to fix it.
RestartPreventExitStatus={cannot_start}
# Send SIGTERM only to the main process, which drains. After the timeout, kill its children too.
KillMode=mixed
KillSignal=SIGTERM
# {stop_reason}, plus 5s
TimeoutStopSec={stop_s}
TimeoutStartSec=120
{out_of_memory}{resources}
# With [logs] format = "json" each journal entry is one JSON object.
StandardOutput=journal
StandardError=journal
SyslogIdentifier={name}-{title}

NoNewPrivileges=yes
PrivateTmp=yes
PrivateDevices=yes
ProtectSystem=strict
ProtectHome=yes
ProtectClock=yes
ProtectControlGroups=yes
ProtectKernelLogs=yes
ProtectKernelModules=yes
ProtectKernelTunables=yes
ProtectHostname=yes
RestrictNamespaces=yes
RestrictRealtime=yes
RestrictSUIDSGID=yes
RestrictAddressFamilies=AF_INET AF_INET6 AF_UNIX
LockPersonality=yes
SystemCallArchitectures=native
SystemCallFilter=@system-service
CapabilityBoundingSet=
UMask=0027
# The project directory, including .celeriac/ and any files that tasks write.
ReadWritePaths={folder}
"""
_OUT_OF_MEMORY = """# Keep the worker running if the OOM killer ends one of its child processes.
OOMPolicy=continue
"""
_TARGET = """[Unit]
Description={name}: all processes in the plan
{wants}

[Install]
WantedBy=multi-user.target
"""


def render(plan: Plan) -> dict[str, str]:
    """Return the unit files, such as NAME.target, NAME-POOL@.service and NAME-beat.service.

    The target starts each pool's minimum number of instances. `systemctl start NAME-POOL@4` starts another one.
    """
    files: dict[str, str] = {}
    wanted: list[str] = []
    for unit in deployment_units(plan):
        is_template = unit.kind == "worker" or unit.replicas.max > 1
        stem = f"{plan.name}-{unit.title}"
        files[f"{stem}@.service" if is_template else f"{stem}.service"] = _service_unit_file(plan, unit)
        if is_template:
            wanted += [f"{stem}@{number}.service" for number in range(1, initial_replicas(unit) + 1)]
        else:
            wanted.append(f"{stem}.service")
    wants = "\n".join(f"Wants={name}" for name in wanted)
    return {
        f"{plan.name}.target": _unit_file_header_comment(plan) + _TARGET.format(name=plan.name, wants=wants),
        **files,
    }


def _unit_file_header_comment(plan: Plan) -> str:
    return f"# {generated_file_header_comment(plan, 'systemd')}\n"


def host_project_folder(plan: Plan) -> str:
    """Return the project directory on the host."""
    return plan.deploy.folder or f"/srv/{plan.name}"


def system_user_name(plan: Plan) -> str:
    """Return the system user that runs the processes."""
    name = plan.name.lower().replace(".", "-")
    return plan.deploy.user or (name if USER_NAME.match(name) else f"u-{to_dns_label(plan.name, 30)}")


def _service_unit_file(plan: Plan, unit: DeploymentUnit) -> str:
    command = [*unit.argv, "--replica", "%i"] if unit.kind == "worker" else [*unit.argv]
    environment = f"Environment=CELERIAC_ENV={plan.environment}\n" if plan.environment else ""
    return _unit_file_header_comment(plan) + _SERVICE.format(
        name=plan.name,
        title=unit.title,
        user=system_user_name(plan),
        folder=host_project_folder(plan),
        environment=environment,
        command=" ".join(command),
        cannot_start=CANNOT_START,
        stop_reason=unit.stop_reason,
        stop_s=round_up_to_seconds(unit.stop_after),
        out_of_memory=_OUT_OF_MEMORY if unit.kind == "worker" else "",
        resources=_cpu_and_memory_directives(unit),
    )


def _cpu_and_memory_directives(unit: DeploymentUnit) -> str:
    limits, requests = worker_resources(unit).limits, worker_resources(unit).requests
    amounts = {
        "CPUQuota": limits.cpu and CommentedValue(f"{limits.cpu.value * 100:g}%", limits.cpu.text),
        "CPUWeight": requests.cpu
        and CommentedValue(
            _cpu_count_to_cpu_weight(requests.cpu.value),
            f"{requests.cpu.text}: its share when CPUs are contended",
        ),
        "MemoryMax": limits.memory,
        "MemoryLow": requests.memory,
    }
    return "".join(
        f"# {setting.text}\n{key}={setting.value}\n" for key, setting in amounts.items() if setting
    )


def _cpu_count_to_cpu_weight(cpus: float) -> int:
    """Convert a CPU count to a CPUWeight. One CPU equals systemd's default weight of 100."""
    return min(max(round(cpus * 100), 1), 10_000)
