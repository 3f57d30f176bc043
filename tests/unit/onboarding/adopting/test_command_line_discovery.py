"""How projects start Celery, read out of their files."""

import pytest

from celeriac.errors import AdoptError
from celeriac.onboarding.adopting.discovery import (
    find_app_location,
    read_deployment,
)

pytestmark = pytest.mark.slow

SERVICE = "services:\n  work:\n    command: "
WORKER = {"queues": "high,low", "concurrency": "4"}


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("Procfile", "worker: celery -A shop worker -Q high,low -c 4\n"),
        ("docker-compose.yml", SERVICE + "celery -A shop worker --queues=high,low --concurrency=4\n"),
        (
            "docker-compose.yml",
            SERVICE + '["celery", "-A", "shop", "worker", "-Q", "high,low", "-c", "4"]\n',
        ),
        ("docker-compose.yml", SERVICE + "bash -c 'sleep 1 && celery -A shop worker -Qhigh,low -c4'\n"),
        ("start.sh", "#!/bin/sh\nexec poetry run celery \\\n  -A shop worker \\\n  -Q high,low \\\n  -c 4\n"),
        ("Makefile", "work:\n\tpython -m celery --app=shop worker -Q high,low -c 4 # all of it\n"),
        ("start.sh", 'exec celery -A "shop" worker -Q "high,low" -c \'4\' 2>&1 | tee log\n'),
        ("start.sh", 'celery --app="shop" worker --queues="high,low" --concurrency="4"; exit\n'),
        ("start.sh", 'sh -c "migrate &&\n  celery -A shop worker -Q high,low -c 4"\n'),
        ("start.sh", """su app -c "celery -A shop worker -Q 'high,low' -c 4"\n"""),
        ("start.sh", "celery -A ${APP:-shop} worker -Q high,low -c 4 # it's the only one\n"),
        ("Dockerfile", 'CMD ["celery", "-A", "shop", "worker", "-Q", "high,low", "-c", "4"]\n'),
        ("Makefile", "work:\n\t@$(VENV)/bin/celery -A shop worker -Q high,low -c 4\n"),
        ("workers.conf", "[program:work]\ncommand=celery -A shop worker -Q high,low -c 4\n"),
        ("package.json", '{"scripts": {"worker": "celery -A shop worker -Q high,low -c 4"}}'),
        (
            "compose.yml",
            SERVICE + "|\n      sh -c 'migrate\n      celery -A shop worker -Q high,low -c 4\n      rm -f x'",
        ),
        ("docker-compose.yml", "work:\n  command: celery -A shop worker -Q high,low -c 4\n"),
        ("fly.toml", '[processes]\nwork = "celery -A shop worker -Q high,low -c 4"\n'),
        ("render.yaml", "services:\n- startCommand: celery -A shop worker -Q high,low -c 4\n"),
        (
            "task.json",
            '{"containerDefinitions": [{"command": ["celery", "-Ashop", "worker", "-Qhigh,low", "-c4"]}]}',
        ),
        ("pyproject.toml", '[tool.poe.tasks]\nwork = {cmd = "celery -A shop worker -Q high,low -c 4"}\n'),
        ("uwsgi.ini", "[uwsgi]\nattach-daemon = celery -A shop worker -Q high,low -c 4\n"),
        ("start.sh", '# it\'s \\\nRUN="celery -A shop worker"\nexec $RUN -Q high,\\\nlow -c 4\n'),
        ("start.sh", 'echo "celery -A shop worker -c 4"\nCELERY_APP=shop celery worker -Q high,low -c 4\n'),
        (
            "Makefile",
            "APP = celery -A shop\nwork: ## Start a celery worker\n\t$(APP) worker -Q high,low -c 4\n",
        ),
        ("Dockerfile", "CMD celery -A shop worker \\\n# the queues\n  -Q high,low -c 4\n"),
        ("work.service", "ExecStart=celery -A shop worker \\\n# -Q old \\\n  -Q high,low -c 4\n"),
        ("celery.service", "ExecStart=/opt/shop/bin/celery -A shop worker -Q high,low -c 4\n"),
        (
            "compose/local/start",
            "exec watchfiles --filter python celery.__main__.main --args '-A shop worker -Q high,low -c 4'\n",
        ),
    ],
)
def test_worker_command_is_found_in_every_kind_of_file(tmp_path, name, text):
    file = tmp_path / name
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(text)
    (line,), lookalikes = read_deployment(tmp_path)
    assert (line.kind, line.app, line.options, lookalikes) == ("worker", "shop", WORKER, [])
    assert line.at.startswith(name)


def test_same_worker_in_two_files_is_reported_once(tmp_path):
    for name in ("Procfile", "start.sh"):
        (tmp_path / name).write_text("celery -A shop worker -Q low\n")
    assert [line.at for line in read_deployment(tmp_path).commands] == ["Procfile:1"]


def test_a_variable_with_a_default_is_kept_and_one_without_is_unknown(tmp_path):
    (tmp_path / "start.sh").write_text(
        'celery -A shop worker -c "$SLOTS" --autoscale=${MAX-8},2 -Q ${QUEUES:-low} --loglevel=info\n'
    )
    (line,) = read_deployment(tmp_path).commands
    assert line.options == {"autoscale": "${MAX:-8},2", "queues": "${QUEUES:-low}", "loglevel": "info"}
    assert line.unknown == {"concurrency": "$SLOTS"}


@pytest.mark.parametrize(
    "command",
    [
        "celery -A shop worker -Q high,low -c 4",
        ">\n      celery -A shop worker\n      -Q high,low\n      -c 4",
        "[celery, -A, shop, worker, -Q, 'high,low', -c, 4]",
        "\n      - celery\n      - -A\n      - shop\n      - worker\n      - -Qhigh,low\n      - -c4",
    ],
)
def test_compose_file_provides_the_command_and_the_replicas(tmp_path, command):
    (tmp_path / "compose.yaml").write_text(
        f"services:\n  db:\n    image: postgres\n  work:\n    deploy: {{replicas: 3}}\n    command: {command}\n"
    )
    (line,) = read_deployment(tmp_path).commands
    assert (line.options, line.replicas, line.at) == (WORKER, "3", "compose.yaml:6")


def test_line_after_a_continued_line_has_the_right_number(tmp_path):
    (tmp_path / "start.sh").write_text("export A=1 \\\n  B=2\ncelery -A shop worker -Q high,low -c 4\n")
    assert read_deployment(tmp_path).commands[0].at == "start.sh:3"


def test_beat_is_distinguished_from_a_worker_and_comments_are_ignored(tmp_path):
    (tmp_path / "Procfile").write_text(
        "# celery -A shop worker\nbeat: celery -A shop beat -S django --pidfile=\nweb: gunicorn shop\n"
    )
    (line,) = read_deployment(tmp_path).commands
    assert (line.kind, line.options) == ("beat", {"scheduler": "django", "pidfile": ""})


@pytest.mark.parametrize(
    "text",
    [
        "celery -A",
        "celery worker",
        'celery "unclosed worker',
        "celery -A shop worker -Q",
        "celery " + "x" * 5000,
        "\0",
    ],
)
def test_odd_command_lines_do_not_break_discovery(tmp_path, text):
    (tmp_path / "start.sh").write_text(text)
    read_deployment(tmp_path)


def test_command_substitutions_and_extra_arguments_are_unknown(tmp_path):
    (tmp_path / "start.sh").write_text(
        'celery -A worker worker -c $(nproc --all) -n "a #1" "${EXTRA[@]}" -Q low\n'
    )
    (line,) = read_deployment(tmp_path).commands
    assert (line.app, line.options) == ("worker", {"hostname": "a #1", "queues": "low"})
    assert line.unknown == {"concurrency": "$(nproc --all)", "${EXTRA[@]}": ""}


@pytest.mark.parametrize("name", [".venv", "py311"])
def test_virtual_environments_are_not_searched(tmp_path, monkeypatch, name):
    monkeypatch.setattr("celeriac.onboarding.adopting.discovery._MAX_FILES", 1)
    (tmp_path / name).mkdir()
    (tmp_path / name / "pyvenv.cfg").touch()
    (tmp_path / name / "run.sh").write_text("celery -A library worker\n")
    (tmp_path / "shop").mkdir()
    for directory in (name, "shop"):
        (tmp_path / directory / "jobs.py").write_text("app = Celery()\n")

    assert read_deployment(tmp_path).commands == []
    assert find_app_location(tmp_path, None, []).at == "shop/jobs.py:1"


def test_app_installed_as_a_package_is_found_through_its_unit_file(tmp_path):
    (tmp_path / "worker.service").write_text("ExecStart=/opt/bin/celery -A flower.app worker\n")
    place = find_app_location(tmp_path, None, read_deployment(tmp_path).commands)
    assert (place.root, place.path) == (tmp_path, "flower.app")


def workers(folder):
    return [
        (
            line.app,
            line.options.get("hostname"),
            line.options.get("queues"),
            line.options.get("concurrency"),
            line.replicas,
        )
        for line in read_deployment(folder).commands
    ]


UNIT = """\
[Service]
Environment="CELERY_APP=shop" LEVEL=INFO
EnvironmentFile=-/etc/conf.d/jobs
ExecStart=/bin/sh -c '${CELERY_BIN} -A $CELERY_APP multi start $NODES \\
    --loglevel="${LEVEL}" $NODE_OPTIONS'
ExecReload=/bin/sh -c '${CELERY_BIN} -A $CELERY_APP multi restart $NODES'
"""


def test_celery_multi_unit_becomes_its_nodes_with_the_variables_of_its_environment_file(tmp_path):
    (tmp_path / "jobs.service").write_text(UNIT)
    (tmp_path / "conf.d").mkdir()
    (tmp_path / "conf.d/jobs").write_text(
        'CELERY_BIN=/opt/shop/bin/celery\nNODES="web mail spare"\n'
        'NODE_OPTIONS="-c 8 \\\n -c:web 2 -Q:mail,spare mail"\n'
    )
    assert workers(tmp_path) == [("shop", "web", None, "2", None), ("shop", "mail", "mail", "8", "2")]


def test_celery_multi_with_unknown_nodes_is_reported(tmp_path):
    (tmp_path / "jobs.service").write_text(UNIT)
    (line,) = read_deployment(tmp_path).commands
    assert line.unknown == {"nodes": "$NODES", "$NODE_OPTIONS": ""}


@pytest.mark.parametrize(
    ("command", "expected"),
    [
        ("start 3 -A shop -c 4", [("shop", "celery1", None, "4", "3")]),
        ("stopwait web -A shop", []),
        ("start web -c:7 1", []),
        ("start 99999999999", []),
        ("start web -", []),
    ],
)
def test_celery_multi_in_a_script(tmp_path, command, expected):
    (tmp_path / "start.sh").write_text(f"celery multi {command}\n")
    assert workers(tmp_path) == expected


def test_supervisord_expressions_are_expanded(tmp_path, monkeypatch):
    monkeypatch.setenv("MAIL_QUEUES", "mail,sms")
    (tmp_path / "supervisord.conf").write_text(
        '[supervisord]\nenvironment=\n  SLOTS="--concurrency=3",\n  OTHER=x\n'
        "[program:mail]\nnumprocs = 2\n"
        "command = nice -n 1 %(ENV_BIN)scelery -A shop worker %(ENV_SLOTS)s\n"
        "  -n %(program_name)s%(process_num)02d@%%h -Q %(ENV_MAIL_QUEUES)s ; a comment\n"
        "[program:slow]\ncommand=%(here)s/bin/celery -A shop worker %(ENV_UNSET)s -Q slow\n"
    )
    assert workers(tmp_path) == [
        ("shop", "mail@%h", "mail,sms", "3", "2"),
        ("shop", None, "slow", None, None),
    ]
    slow = read_deployment(tmp_path).commands[1]
    assert (slow.at, slow.unknown) == ("supervisord.conf:10", {"${UNSET}": ""})


def test_instance_of_a_template_unit_is_unknown(tmp_path):
    (tmp_path / "work@.service").write_text("ExecStart=/bin/celery -A shop worker -Q %i -n work@%%h\n")
    (line,) = read_deployment(tmp_path).commands
    assert (line.options, list(line.unknown)) == ({"hostname": "work@%h"}, ["queues"])


def test_missing_app_is_explained_by_the_missing_environment_file(tmp_path):
    (tmp_path / "jobs.service").write_text(UNIT)
    with pytest.raises(AdoptError, match=r"reads /etc/conf\.d/jobs") as refused:
        find_app_location(tmp_path, None, read_deployment(tmp_path).commands)
    assert (refused.value.code, refused.value.at) == ("ADOPT-001", "jobs.service:4")


@pytest.mark.parametrize("statement", ['app = Celery[Job]("shop")', 'app: Celery = Celery("shop")'])
def test_app_with_type_annotations_is_found(tmp_path, statement):
    (tmp_path / "jobs.py").write_text(statement)
    assert find_app_location(tmp_path, None, []).path == "jobs:app"
