"""What `adopt` keeps of a project's worker commands and supervisor files, and what it reports."""

import pytest
from celery.app.defaults import SETTING_KEYS

from celeriac.onboarding.adopting.deployment import find_deployment_differences, list_omissions
from celeriac.onboarding.adopting.discovery import find_node_references, read_deployment
from celeriac.onboarding.adopting.snapshot import AppSnapshot
from celeriac.onboarding.adopting.writing import draft_pools_from_worker_commands

pytestmark = pytest.mark.slow

WORKER = "celery -A shop worker"
COMPOSE = f"services:\n  work:\n    command: {WORKER}\n"
PROGRAM = f"[program:work]\ncommand={WORKER}\n"
UNIT = f"[Unit]\nDescription=Shop\n[Service]\nExecStart=/opt/bin/{WORKER}\n"
MANIFEST = """\
kind: Service
---
kind: Deployment
metadata: {name: work}
spec:
  replicas: 3
  template:
    spec:
      terminationGracePeriodSeconds: 900
      containers:
        - name: work
          command: [celery]
          args:
            - -A
            - shop
            - worker
"""
PROBE = """\
          livenessProbe:
            exec:
              command:
                - celery
                - inspect
                - ping
                - -d
                - celery@$(HOSTNAME)
"""


@pytest.fixture
def compare(tmp_path):
    def run(files, **settings):
        for name, text in files.items():
            (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / name).write_text(text)
        snapshot = AppSnapshot(
            name="shop",
            settings={**dict.fromkeys(SETTING_KEYS), **settings},
            own=list(settings),
            unknown=[],
            broker="amqp://localhost//",
            results="",
            backend="",
            queues={"celery": {}},
            declarations={},
            tasks={},
            schedules={},
            is_django=False,
            connected=[],
        )
        lines = read_deployment(tmp_path).commands
        assert lines
        pools = draft_pools_from_worker_commands(snapshot, lines)
        references = find_node_references(tmp_path)
        omissions = list_omissions(snapshot, lines, pools, other_apps=[], carried={})
        return (
            pools[0].values,
            find_deployment_differences(snapshot, lines, pools, references, tmp_path),
            " ".join(omission.message for omission in omissions),
        )

    return run


@pytest.mark.parametrize(
    ("files", "grace"),
    [
        ({"supervisord.conf": f"{PROGRAM}stopwaitsecs = 600 ; long exports\n"}, '"10m"'),
        ({"supervisord.conf": PROGRAM}, None),
        ({"compose.yaml": f"{COMPOSE}    stop_grace_period: 1h30m\n"}, '"90m"'),
        ({"compose.yaml": f"x-all: &all\n  stop_grace_period: 20s\n{COMPOSE}    <<: *all\n"}, '"20s"'),
        ({"work.service": f"{UNIT}TimeoutStopSec=5min 20s\n"}, '"320s"'),
        ({"work.service": f"{UNIT}TimeoutSec=infinity\n"}, '"1d"'),
        ({"work.service": UNIT}, '"90s"'),
        ({"work.yaml": MANIFEST}, '"15m"'),
        ({"Procfile": f"worker: {WORKER} -l info\n"}, '"1d"'),
        ({"Dockerfile": 'CMD ["python", "-m", "celery", "-A", "shop", "worker"]\n'}, '"1d"'),
        ({"compose.yaml": COMPOSE, "supervisord.conf": f"{PROGRAM}stopwaitsecs=600\n"}, '"10m"'),
    ],
)
def test_tasks_have_as_long_to_finish_as_before(compare, files, grace):
    values, differences, omitted = compare(files)
    assert (values.get("grace"), differences, omitted) == (grace, [], "")


OVERRIDE = "services:\n  work:\n    stop_grace_period: 45m\n"
PATCH = "{kind: Deployment, metadata: {name: work}, spec: {template: {spec: {terminationGracePeriodSeconds: 2700}}}}"
JSON_PATCH = "[{op: add, path: /spec/template/spec/terminationGracePeriodSeconds, value: 2700}]"
DROP_IN = "[Service]\nTimeoutStopSec=45min\n"


@pytest.mark.parametrize(
    "files",
    [
        {"compose.yaml": COMPOSE, "compose.override.yaml": OVERRIDE},
        {"compose.yaml": COMPOSE, "ops/live.yml": f"{OVERRIDE}    deploy: !reset null\n"},
        {"compose.yaml": f"{COMPOSE}    stop_grace_period: 45m\n", "dev.yml": OVERRIDE.replace("45m", "1s")},
        {"compose.yaml": f"{COMPOSE}    stop_grace_period: 45m\n", "big.yml": f"{COMPOSE.rstrip()} -c 9"},
        {
            "compose.yaml": f"{OVERRIDE}    entrypoint: celery -A shop\n",
            "live.yml": "services: {work: {command: worker}}",
        },
        {
            "compose.yaml": f"{OVERRIDE}    entrypoint: celery -A shop\n  mail: {{extends: work, command: worker}}"
        },
        {
            "ops/compose.yaml": f"{COMPOSE}    extends: {{file: ../base.yml, service: base}}",
            "base.yml": OVERRIDE.replace("work", "base"),
        },
        {"work.service": UNIT, "work.service.d/stop.conf": DROP_IN},
        {"work@.service": UNIT, "etc/work@1.service.d/stop.conf": DROP_IN},
        {
            "work.service": UNIT + DROP_IN,
            "work.service.d/a.conf": f"[Service]\nExecStart=\nExecStart={WORKER}",
        },
        {"work.yaml": MANIFEST, "live/stop.yaml": PATCH},
        {"work.yaml": MANIFEST, "kustomization.yaml": f"patches:\n- patch: |\n    {PATCH}"},
        {
            "work.yaml": MANIFEST,
            "kustomization.yaml": f"patches:\n- target: {{name: w.*}}\n  patch: '{JSON_PATCH}'",
        },
        {
            "work.yaml": MANIFEST,
            "live/kustomization.yaml": "patches: [{target: {kind: Deployment}, path: stop.yaml}]",
            "live/stop.yaml": JSON_PATCH,
        },
    ],
)
def test_stop_timeout_in_another_definition_of_the_service_is_kept(compare, files):
    values, differences, omitted = compare(files)
    assert (values.get("grace"), differences, omitted) == ('"45m"', [], "")


def test_overrides_of_other_services_are_ignored(compare):
    values, _, omitted = compare(
        {
            "compose.yaml": COMPOSE,
            "live.yml": OVERRIDE.replace("work", "web") + "    user: web",
            "work.yaml": PATCH,
        }
    )
    assert (values.get("grace"), omitted) == (None, "")


@pytest.mark.parametrize("base", ["work", "{file: ../elsewhere.yml, service: base}"])
def test_unreadable_base_service_is_listed_and_does_not_shorten_the_grace(compare, base):
    values, _, omitted = compare({"compose.yaml": f"{COMPOSE}    extends: {base}\n"})
    assert values["grace"] == '"1d"'
    assert "extends" in omitted


@pytest.mark.parametrize(
    ("files", "expected"),
    [
        ({"compose.yaml": COMPOSE, "live.yml": f"{OVERRIDE}    scale: 4"}, '4 replicas of service "work"'),
        ({"compose.yaml": COMPOSE, "live.yml": f"{COMPOSE}    scale: 4"}, '4 replicas of service "work"'),
        ({"compose.yaml": COMPOSE, "live.yml": f"{OVERRIDE}    environment: [A=1]"}, "variables A"),
        ({"work.service": UNIT, "work.service.d/a.conf": "[Service]\nKillSignal=SIGINT"}, "KillSignal"),
        ({"work.yaml": MANIFEST, "kustomization.yaml": "replicas: [{name: work, count: 8}]"}, "8 replicas"),
    ],
)
def test_settings_of_an_override_are_listed(compare, files, expected):
    assert expected in compare(files)[2]


def test_dockerfile_stage_inherits_its_entry_point_and_settings(compare):
    base = (
        'FROM python AS base\nENV A=1 B=2\nENV C 3\nSTOPSIGNAL SIGQUIT\nENTRYPOINT ["celery", "-A", "shop"]\n'
    )
    stages = 'FROM base AS web\nUSER web\nFROM base\nHEALTHCHECK CMD true\nCMD ["worker", "-c", "7"]\n'
    values, _, omitted = compare({"Dockerfile": base + stages})
    assert values["concurrency"] == "7"
    assert all(text in omitted for text in ("variables A, B, C", ": STOPSIGNAL of the image", "health check"))


def test_unreadable_stop_timeout_is_listed_and_does_not_shorten_the_grace(compare):
    values, _, omitted = compare({"compose.yaml": f"{COMPOSE}    stop_grace_period: ${{WAIT}}\n"})
    assert values["grace"] == '"1d"'
    assert "stop_grace_period" in omitted


@pytest.mark.parametrize(
    ("name", "text", "expected"),
    [
        ("Procfile", f"w: {WORKER} -n mail@%h", "the node name mail@%h, which becomes mail-1@%h"),
        ("Procfile", f"w: {WORKER} -l debug --pidfile=w.pid -O fair", "--loglevel=debug, --pidfile=w.pid"),
        ("Procfile", f"w: {WORKER} --without-heartbeat", "--without-heartbeat"),
        ("Procfile", f"w: {WORKER} --autoscale=8,0", "--autoscale=8,0"),
        ("Procfile", f"w: {WORKER} --tenant=north", "--tenant=north"),
        ("Procfile", "w: celery --workdir src --skip-checks -A shop worker", "--workdir=src, --skip-checks"),
        ("Procfile", f"w: REGION=north nice -n 5 {WORKER}", "the wrapper `nice -n 5`"),
        ("Procfile", f"w: REGION=north {WORKER}", "the environment variables REGION"),
        ("Procfile", f"a: {WORKER}\nb: {WORKER}", 'a second command for pool "default"'),
        ("Procfile", "b: celery -A shop beat --max-interval 5", "--max-interval=5"),
        ("start.sh", f"export REGION=north\nexec {WORKER}", "the environment variables REGION"),
        ("s.conf", f"{PROGRAM}user=shop\nstopsignal=QUIT\n", 'user, stopsignal of program "work"'),
        ("s.conf", f'{PROGRAM}environment=A="1",B=2\n', "the environment variables A, B"),
        ("work.service", f"{UNIT}User=shop\nKillSignal=SIGINT\n", "User, KillSignal of the unit"),
        ("compose.yaml", f"{COMPOSE}    deploy: {{resources: {{}}}}\n", 'deploy.resources of service "work"'),
        ("compose.yaml", f"{COMPOSE}    scale: $WORKERS\n", "$WORKERS replicas"),
        ("compose.yaml", f"{COMPOSE}    healthcheck: {{test: celery inspect ping}}\n", "the health check"),
    ],
)
def test_everything_that_the_plan_lacks_is_listed(compare, name, text, expected):
    _, differences, omitted = compare({name: text})
    assert expected in omitted
    assert differences == []


def test_option_that_the_apps_own_setting_would_override_is_listed(compare):
    assert "--task-events" in compare({"Procfile": f"w: {WORKER} -E"}, worker_send_task_events=False)[2]


def test_values_of_variables_are_not_printed(compare):
    assert "hunter2" not in compare({"compose.yaml": f"{COMPOSE}    environment: [TOKEN=hunter2]\n"})[2]


@pytest.mark.parametrize(
    ("name", "text", "before"),
    [
        ("work.yaml", MANIFEST + PROBE, "celery@$(HOSTNAME)"),
        (
            "compose.yaml",
            f'{COMPOSE}    healthcheck:\n      test: ["CMD", "celery", "inspect", "ping", "-d", "w@h"]\n',
            "w@h",
        ),
        (
            "Dockerfile",
            f"HEALTHCHECK CMD celery inspect ping --destination=celery@$HOSTNAME\nCMD {WORKER}",
            "celery@$HOSTNAME",
        ),
        ("Procfile", "w: celery -A shop -b redis://:secret@cache/1 worker", "redis://:***@cache/1"),
        ("Procfile", f"w: {WORKER} --result-backend=$UNSET_URL", "$UNSET_URL"),
        ("Procfile", "w: celery -A shop --config shop.production worker", "shop.production"),
        ("Procfile", "w: dagster-celery worker start -A dagster_celery.app -y prod.yaml", "prod.yaml"),
    ],
)
def test_what_would_stop_working_is_a_difference(compare, name, text, before):
    [difference] = compare({name: text})[1]
    assert difference.before == before
    assert name in difference.what


def test_direct_queues_are_a_difference(compare):
    [difference] = compare({"Procfile": f"w: {WORKER}"}, worker_direct=True)[1]
    assert (difference.before, difference.after) == ("celery@%h", "default-1@%h")


def test_kubernetes_manifest_provides_the_replicas(compare):
    assert compare({"work.yaml": MANIFEST})[0]["replicas"] == "3"


def test_dagsters_launcher_becomes_the_command_that_it_runs(tmp_path):
    (tmp_path / "start.sh").write_text(
        "/opt/bin/dagster-celery worker start -A dagster_celery.app -n etl -q slow -i a -i b -- -c 2\n"
        "dagster-celery worker list\n"
    )
    [line] = read_deployment(tmp_path).commands
    assert (line.app, line.launcher) == ("dagster_celery.app", None)
    assert line.options == {
        "prefetch_multiplier": "1",
        "hostname": "etl@%h",
        "queues": "slow",
        "include": "a,b",
        "concurrency": "2",
    }


def test_each_multi_node_is_matched_with_its_own_pool(compare):
    _, _, omitted = compare({"start.sh": "celery multi start high low -A shop -Q:high high -Q:low low\n"})
    assert "high, which becomes high-1@%h" in omitted and "low, which becomes low-1@%h" in omitted


def test_command_in_the_environment_of_a_supervisord_program_is_found(compare):
    program = (
        "[supervisord]\nenvironment=SIZE=3\n[program:work]\ncommand = nice %(ENV_COMMAND)s\nenvironment =\n"
        '  COMMAND = "celery -A shop worker -c %(ENV_SIZE)s --queues=a,b",\n  EMPTY=,OTHER=1\n'
    )
    values, _, omitted = compare({"supervisord.conf": program})
    assert values["concurrency"] == "3" and "EMPTY, OTHER" in omitted
