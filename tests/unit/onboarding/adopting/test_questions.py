"""Text that may not start a worker becomes a question, and never a pool."""

from types import SimpleNamespace

import pytest

from celeriac.onboarding.adopting.deployment import list_omissions
from celeriac.onboarding.adopting.discovery import read_deployment
from celeriac.onboarding.adopting.questions import list_questions, separate_manual_workers
from celeriac.onboarding.adopting.writing import draft_pools_from_worker_commands

pytestmark = pytest.mark.slow

WORKER = "celery -A shop worker"
PROCFILE = {"Procfile": f"worker: {WORKER} -Q celery -c 1\n"}


@pytest.fixture
def adopt(tmp_path):
    def run(files):
        for name, text in files.items():
            (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / name).write_text(text)
        settings = {"task_time_limit": None}
        snapshot = SimpleNamespace(queues={"celery": {}}, tasks={}, settings=settings, own=[])
        commands, lookalikes = read_deployment(tmp_path)
        lines, alternatives = separate_manual_workers(commands)
        pools = draft_pools_from_worker_commands(snapshot, lines)
        questions = list_questions(tmp_path, lines, pools, alternatives=alternatives, lookalikes=lookalikes)
        omissions = list_omissions(snapshot, lines, pools, other_apps=[], carried={})
        return SimpleNamespace(
            sources=[pool.origin for pool in pools],
            questions=[(question.code, question.at) for question in questions],
            omitted=[omission.message for omission in omissions],
        )

    return run


@pytest.mark.parametrize(
    ("name", "text", "line"),
    [
        ("help.sh", f'echo "Run {WORKER} -Q mail"', 1),
        ("help.sh", f"cat <<'END'\n{WORKER} -Q mail\nEND\n", 2),
        ("help.sh", f'usage="first:\n{WORKER} -Q mail\n"', 2),
        ("stop.sh", f"sudo pkill -f '{WORKER} -Q mail'", 1),
        ("work.sh", "mylog Starting celery worker", 1),
        ("runbook.md", f"Then:\n\n    {WORKER} -Q mail\n", 3),
        ("tox.ini", f"[testenv]\ncommands = {WORKER} -Q mail\n", 2),
        ("Dockerfile", f'FROM python\nRUN echo "{WORKER} -Q mail" > /start\n', 2),
        ("chart/values.yaml", "worker:\n  args:\n    - celery\n    - worker\n    - -Q\n    - mail\n", 2),
        ("chart/pod.yaml", '{{ if .on }}\ncommand: ["celery", "-A", "shop", "worker"]\n', 2),
        ("roles/work.service.j2", f"[Service]\nExecStart={WORKER} -Q {{{{ queue }}}}\n", 2),
        ("bin/work", f"#!/bin/sh\n{WORKER} -Q mail\n", 2),
        ("serve.py", "app.worker_main(['worker'])", 1),
        ("Makefile", f"work:\n\t{WORKER} -P solo\n", 2),
        ("debug.sh", f"{WORKER} -Q celery,mail", 1),
    ],
)
def test_text_that_no_service_runs_is_a_question(adopt, name, text, line):
    found = adopt({**PROCFILE, name: text})
    assert (found.sources, found.omitted) == (["Procfile:1"], [])
    assert found.questions == [("ADOPT-145", f"{name}:{line}")]


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("values.schema.json", '{"description": "Containers to run before the celery worker starts"}'),
        ("deploy.sh", 'echo "Starting celery worker"\ndocker compose up celery worker\n'),
        ("deploy.sh", f"# {WORKER} -Q old\n"),
    ],
)
def test_prose_is_neither_a_pool_nor_a_question(adopt, name, text):
    found = adopt({**PROCFILE, name: text})
    assert (found.sources, found.omitted, found.questions) == (["Procfile:1"], [], [])


@pytest.mark.parametrize(
    "instruction",
    [
        f'RUN echo "{WORKER} -c 4" > /start && chmod +x /start',
        f"RUN printf '#!/bin/sh\\n\\\nexec {WORKER} -c 4\\n' >> /start",
        f"RUN cat <<'END' > /start\n#!/bin/sh\n{WORKER} -c 4\nEND",
        f"COPY --chmod=755 <<END /start\n{WORKER} -c 4\nEND",
    ],
)
def test_script_that_an_image_writes_and_runs_is_a_pool(adopt, instruction):
    found = adopt({"Dockerfile": f'FROM python\n{instruction}\nCMD ["/start"]\n'})
    assert (found.sources, found.questions) == (["Dockerfile:2"], [])


CHART = """\
{{- if .Values.worker.enabled }}
kind: Deployment
metadata:
  name: {{ include "shop.fullname" . }}-worker
  labels:
    {{- include "shop.labels" . | nindent 4 }}
spec:
  replicas: {{ .Values.worker.replicas }}
  template:
    spec:
      containers:
        - name: worker
          image: "{{ .Values.image | default "shop" }}"
          command: ["celery", "-A", "shop", "worker"]
          args:
          - --queues=mail
          {{- with .Values.env }}
          env:
            {{- toYaml . | nindent 12 }}
          {{- end }}
{{- end }}
"""


def test_container_of_a_chart_is_a_pool(adopt):
    found = adopt({**PROCFILE, "chart/templates/worker.yaml": CHART})
    assert (found.sources, found.questions) == (["Procfile:1", "chart/templates/worker.yaml:12"], [])


@pytest.mark.parametrize(
    "template",
    [
        CHART.replace("if .Values.worker.enabled", "range .Values.workers"),
        CHART.replace("=mail\n", "=mail\n{{ if .Values.solo }}\n          - -Psolo\n{{ end }}\n"),
    ],
)
def test_container_whose_command_or_number_depends_on_values_is_a_question(adopt, template):
    found = adopt({**PROCFILE, "chart/templates/worker.yaml": template})
    assert (found.sources, found.questions) == (
        ["Procfile:1"],
        [("ADOPT-145", "chart/templates/worker.yaml:14")],
    )


@pytest.mark.parametrize(("scale", "replicas"), [(1, "2"), (2, "4")])
def test_each_replica_of_a_service_starts_all_nodes(adopt, tmp_path, scale, replicas):
    service = f"services: {{work: {{command: celery -A shop multi start 2, scale: {scale}}}}}"
    found = adopt({"compose.yaml": service})
    assert [line.replicas for line in read_deployment(tmp_path).commands] == [replicas]
    assert not [omission for omission in found.omitted if "replicas" in omission]


def test_script_that_is_the_only_worker_of_its_queue_is_a_pool(adopt):
    found = adopt({**PROCFILE, "gpu.sh": f"{WORKER} -Q gpu"})
    assert (found.sources, found.questions) == (["Procfile:1", "gpu.sh:1"], [])


def test_script_that_a_service_runs_through_another_is_preferred(adopt):
    found = adopt(
        {
            "compose.yaml": "services: {work: {command: /app/start.sh, scale: 3}}",
            "start.sh": "migrate\nexec bin/work\n",
            "bin/work": f"#!/bin/sh\nexec {WORKER} -c 4\n",
            "debug.sh": f"{WORKER} -P solo",
            "a_watched.sh": f"watchmedo auto-restart -- {WORKER} -c 4",
        }
    )
    assert found.sources == ["bin/work:2, a_watched.sh:1"]
    assert found.questions == [("ADOPT-145", "debug.sh:1")]
    assert found.omitted == ['not carried over: 3 replicas of service "work".']


@pytest.mark.parametrize(
    ("files", "code"),
    [
        ({"start.sh": f"if $DEBUG; then\n{WORKER} -c 1\nelse\n{WORKER} -c 8\nfi"}, "ADOPT-159"),
        ({"work.service": f"EnvironmentFile=/etc/shop\nExecStart={WORKER}"}, "ADOPT-146"),
        ({"start.sh": f"{WORKER} -Q ${{QUEUES:-celery}}"}, "ADOPT-147"),
    ],
)
def test_pool_that_rests_on_an_assumption_comes_with_a_question(adopt, files, code):
    assert [asked for asked, _ in adopt(files).questions] == [code]


@pytest.mark.parametrize(
    "arguments",
    [
        '"$@"',
        "$*",
        '"${EXTRA[@]}" "${@:2}"',
        "-Q $1",
        "-Q mail-$REGION",
        '-c "$SLOTS"',
        "${OPTIONS:-}",
        "${OPTIONS:--Q mail}",
        "$(cat options)",
        "`cat options`",
        "-Q {{ queues }}",
        "{{ options }}",
        "-A $APP",
    ],
)
def test_worker_with_arguments_that_cannot_be_resolved_is_a_question(adopt, arguments):
    found = adopt({"start.sh": f"start() {{\n  exec celery worker {arguments}\n}}\nstart -Q mail\n"})
    assert (found.questions, found.omitted) == ([("ADOPT-148", "start.sh:2")], [])


@pytest.mark.parametrize(
    ("arguments", "is_asked"),
    [('"$@"', True), ("$ROLE -l info", True), ('inspect "$@"', False), ("$OPTIONS flower", False)],
)
def test_command_whose_subcommand_cannot_be_resolved_is_a_question(adopt, arguments, is_asked):
    found = adopt({**PROCFILE, "run.sh": f"exec celery -A shop {arguments}"})
    assert found.questions == [("ADOPT-145", "run.sh:1")] * is_asked


def test_queue_without_a_worker_is_a_question(adopt):
    assert adopt({"Procfile": f"worker: {WORKER} -Q mail"}).questions == [("ADOPT-140", "[pools.unread]")]
