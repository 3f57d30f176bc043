"""The systemd renderer: a template unit for each pool, a service for each other process, and one target for all."""

import json
import re

from celeriac.deploy.env import fixed_variables
from celeriac.deploy.targets import require_unique_service_names
from celeriac.deploy.units import (
    DeploymentUnit,
    deployment_units,
    generated_file_header_comment,
    initial_replicas,
    release_unit,
    round_up_to_seconds,
    worker_resources,
)
from celeriac.deploy.yaml import CommentedValue
from celeriac.errors import CANNOT_START
from celeriac.plan import Plan
from celeriac.plan.rules.deploying import USER_NAME
from celeriac.plan.stores import stores_of
from celeriac.plan.topology import to_dns_label

#: The units of the servers that a process may use, as Debian, Red Hat and the vendors name them.
_SERVERS = (
    *("redis-server", "redis", "valkey-server", "valkey", "redis-sentinel", "rabbitmq-server", "pgbouncer"),
    *("postgresql", *(f"postgresql-{version}" for version in range(14, 19))),
    *("mysql", "mysqld", "mariadb", "mongod", "memcached", "docker"),
)
_SERVICE = """[Unit]
Description={title} of {name}
PartOf={name}.target
After=network-online.target
Wants=network-online.target
# Servers on this host start earlier and stop later, so that a draining worker can store its results.
After={servers}
{release}# Restart indefinitely, so that a long broker outage does not stop the unit permanently.
StartLimitIntervalSec=0

[Service]
{start}User={user}
Group={user}
WorkingDirectory={folder}
# The plan's variables, including secrets. systemd reads this file as root, so it can have mode 600.
EnvironmentFile=-/etc/{name}/environment
{environment}{check_release}ExecStart={command}
{restart}# Send SIGTERM only to the main process, which drains. After the timeout, kill its children too.
KillMode=mixed
KillSignal=SIGTERM
# {stop_reason}, plus 5s
TimeoutStopSec={stop_s}
TimeoutStartSec={start_timeout}
{out_of_memory}{resources}
# With [logs] format = "json" each journal entry is one JSON object.
StandardOutput=journal
StandardError=journal
SyslogIdentifier={name}-{title}

NoNewPrivileges=yes
PrivateTmp=yes
PrivateDevices={hides_devices}
ProtectSystem=strict
ProtectHome=yes
ProtectClock={hides_devices}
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
ReadWritePaths={folder}{store_folders}
"""
_NOTIFY = """# The process notifies systemd when it is ready.
Type=notify
NotifyAccess=main
"""
_START_BY_KIND = {
    "web": "Type=exec\n",
    "release": "# Restart this unit to run the command again.\nType=oneshot\nRemainAfterExit=yes\n",
}
_RESTART = "Restart=always\nRestartSec=2\n"
_RESTART_UNLESS_MISCONFIGURED = f"""{_RESTART}\
# Exit code 2 is an invalid plan, and 78 another configuration error. The log explains how to fix it.
RestartPreventExitStatus=2 {CANNOT_START}
"""
_AFTER_RELEASE = """# With Requires=, restarting the release command would restart every unit at once.
Wants={release}
After={release}
"""
_CHECK_RELEASE = """# Start only if the release command has succeeded. Each restart tries a failed one again.
ExecStartPre=+systemctl is-active --quiet {release}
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
    units = (*filter(None, [release_unit(plan)]), *deployment_units(plan))
    if plan.deploy.release or plan.deploy.web:
        require_unique_service_names(plan, "systemd", ((unit.name, unit.title) for unit in units))
    for unit in units:
        is_template = unit.kind == "worker" or initial_replicas(unit) > 1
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


def host_command(plan: Plan, unit: DeploymentUnit) -> tuple[str, ...]:
    """Return a unit's command line on a host, where it uses the project's virtual environment."""
    programs = f"{host_project_folder(plan)}/.venv/bin"
    if unit.kind in ("web", "release"):
        return ("/usr/bin/env", f"PATH={programs}:/usr/local/bin:/usr/bin:/bin", *unit.argv)
    return (f"{programs}/{unit.argv[0]}", *unit.argv[1:])


def _quote_argument(argument: str) -> str:
    """Quote an argument as systemd.service(5) describes, so that no specifier or variable is expanded in it."""
    if argument == ";":
        return r"\;"
    escaped = argument.replace("%", "%%").replace("$", "$$")
    return escaped if re.fullmatch(r"[\w@+=:,./-]+", escaped) else json.dumps(escaped, ensure_ascii=False)


def _service_unit_file(plan: Plan, unit: DeploymentUnit) -> str:
    command = " ".join(map(_quote_argument, host_command(plan, unit)))
    release = release_unit(plan)
    release_name = f"{plan.name}-{release.title}.service" if release and unit.kind != "release" else None
    environment = "".join(f"Environment={name}={value}\n" for name, value in fixed_variables(plan).items())
    outside = {path for store in stores_of(plan) if (path := store.folder) and path.is_absolute()}
    return _unit_file_header_comment(plan) + _SERVICE.format(
        name=plan.name,
        title=unit.title,
        user=system_user_name(plan),
        folder=host_project_folder(plan),
        store_folders="".join(f" {_quote_argument(f'-{path}')}" for path in sorted(outside)),
        environment=environment,
        command=f"{command} --replica %i" if unit.kind == "worker" else command,
        release=_AFTER_RELEASE.format(release=release_name) if release_name else "",
        check_release=_CHECK_RELEASE.format(release=release_name) if release_name else "",
        start=_START_BY_KIND.get(unit.kind, _NOTIFY),
        start_timeout="infinity" if unit.kind == "release" else 120,
        restart={"release": "", "web": _RESTART}.get(unit.kind, _RESTART_UNLESS_MISCONFIGURED),
        servers=" ".join(f"{server}.service" for server in _SERVERS),
        stop_reason=unit.stop_reason,
        stop_s=round_up_to_seconds(unit.stop_after),
        out_of_memory=_OUT_OF_MEMORY if unit.kind == "worker" else "",
        resources=_cpu_and_memory_directives(unit),
        # ProtectClock implies a list of allowed devices.
        hides_devices="no" if worker_resources(unit).gpus else "yes",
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
