"""Secrets do not appear in any command output, log, page or file."""

import base64
import json
import random
import stat
import string
import urllib.error
import urllib.request
from contextlib import ExitStack
from urllib.parse import quote

import pytest
from redis import Redis

from servers.redis_server import free_port, running_redis

#: The first and last characters of each secret, so that partial leaks are found too.
MARKS = ("Qz7", "Jx4")
#: Control sequences and a forged log line.
HOSTILE = "\x1b]0;owned\x07\x1b[2J\n2026-01-01 00:00:00 ERROR forged \u202egnp.exe"

PLAN = """\
[celeriac]
name = "shop"
imports = ["shop_tasks"]
broker = "${SHOP_BROKER}"

[queues.default]

[pools.web]
queues = ["default"]
executor = "solo"

[records]
arguments = "full"

[metrics]
address = "127.0.0.1:${METRICS_PORT}"
auth = "${METRICS_AUTH}"
"""

TASKS = f"""\
import logging, os
from celery import shared_task

@shared_task(name="shop.connect")
def connect(url):
    logging.getLogger("shop").warning("connecting to %s by %s", url, os.environ["SHOP_API_KEY"])
    print("token", os.environ["SHOP_API_KEY"])
    raise ConnectionError(f"cannot reach {{url}} (password={{os.environ['DB_PASSWORD']}})" + {HOSTILE!r})
"""

READS = (
    *("plan --json", "plan", "status --json", "status", "doctor", "runs", "spool"),
    *("dead list", "dead list --json", "render compose"),
)


def secret(draw: random.Random) -> str:
    """Make a password with every kind of character that one may have."""
    return MARKS[0] + "".join(draw.sample(string.punctuation, 12)) + "é" + MARKS[1]


def leaks(said: str) -> list[str]:
    """Return each part of a secret that the text contains, with its context."""
    return [said[max(said.find(mark) - 120, 0) :][:200] for mark in MARKS if mark in said]


@pytest.mark.timeout(400)
def test_planted_secrets_do_not_leak(project, tmp_path, eventually):
    draw = random.Random(1)
    broker, metrics, key, database, argument = (secret(draw) for _ in range(5))
    port = free_port()
    with ExitStack() as running:
        folder = tmp_path / "redis"
        folder.mkdir()
        server = running.enter_context(running_redis(folder))
        Redis(port=server.port).config_set("requirepass", broker)
        environ = {
            "SHOP_BROKER": f"redis://:{quote(broker, safe='')}@127.0.0.1:{server.port}/0",
            "METRICS_PORT": str(port),
            "METRICS_AUTH": f"prom:{metrics}".replace(",", ";"),
            "SHOP_API_KEY": key,
            "DB_PASSWORD": database,
        }
        shop = project(plan=PLAN, tasks=TASKS, environ=environ)
        up = shop.start_celeriac("up")
        up.wait_for_log("ready: ", within=90)
        url = f"postgresql://app:{argument}@db.internal/shop"
        failed = shop.celeriac("send", "shop.connect", url, "--wait", "50")
        assert failed.returncode == 1, failed
        said = {"send": failed.stdout + failed.stderr}

        letter_id = eventually(lambda: json.loads(shop.celeriac("dead", "list", "--json").stdout))[0]["id"]
        task_id = shop.celeriac("dead", "show", letter_id).stdout.partition("task id")[2].split()[0]
        letters = shop.folder / "letters.jsonl"
        reads = [
            *(read.split() for read in READS),
            *(["why", task_id], ["runs", "show", task_id], ["dead", "show", letter_id]),
            ["dead", "export", "--output", str(letters)],
        ]

        def read_all(when: str) -> None:
            for words in reads:
                done = shop.celeriac(*words)
                assert done.stdout + done.stderr
                said[f"{when}: {' '.join(words)}"] = done.stdout + done.stderr

        read_all("while it runs")
        for page in ("metrics", "health/ready", "health/celery"):
            said[page] = _page(port, page, environ["METRICS_AUTH"])
        running.close()
        reads = [words for words in reads if words[-1] in ("plan", "status", "doctor", "list")]
        read_all("with the broker away")
        up.stop()
        said["up"] = up.log
    for path in shop.folder.rglob("*"):
        if path.is_file() and path.name not in ("shop_tasks.py",) and "__pycache__" not in path.parts:
            content = path.read_bytes().decode("latin-1")
            # The exact messages are kept, for a replay, with the arguments that they have.
            said[str(path)] = "" if path.suffix in (".db", ".db-wal") else content
            assert key not in content, path
            assert database not in content, path
    assert {name: found for name, text in said.items() if (found := leaks(text))} == {}
    told = {name: text for name, text in said.items() if "/" not in name}
    assert [name for name, text in told.items() if "\x1b" in text or "\u202e" in text or "\x07" in text] == []
    assert "\n2026-01-01 00:00:00 ERROR forged" not in told["up"]
    assert "ERROR forged" in told["up"]
    state = [shop.folder / ".celeriac", *(shop.folder / ".celeriac").rglob("*"), letters]
    assert [path for path in state if stat.S_IMODE(path.stat().st_mode) & 0o077] == []


@pytest.mark.parametrize("seed", [1, 2, 3])
@pytest.mark.full(except_for=["1"])
def test_unquoted_password_does_not_leak(project, seed):
    password = secret(random.Random(seed))
    shop = project(tasks=TASKS, environ={"CELERY_BROKER_URL": f"redis://shop:{password}@127.0.0.1:1/0"})
    for words in ("plan", "status", "doctor", "dead list", "why x", "send shop.add 1 2", "worker web"):
        done = shop.celeriac(*words.split())
        assert leaks(done.stdout + done.stderr) == [], words


@pytest.mark.parametrize(
    "url",
    [
        "redis://:{}@127.0.0.1:{}/0",
        pytest.param("amqp://shop:{}@127.0.0.1:{}//", marks=pytest.mark.full),
    ],
)
def test_no_command_prints_part_of_a_password_with_a_semicolon(project, url):
    shop = project(tasks=TASKS, environ={"CELERY_BROKER_URL": url.format(";".join(MARKS), free_port())})
    for command in ("check", "queues", "status", "doctor", "dead list", "send shop.add 1 2"):
        done = shop.celeriac(*command.split())
        assert "PLAN-087" in done.stdout + done.stderr, command
        assert leaks(done.stdout + done.stderr) == [], command


def _page(port: int, page: str, auth: str) -> str:
    authorization = "Basic " + base64.b64encode(auth.encode()).decode()
    asked = urllib.request.Request(
        f"http://127.0.0.1:{port}/{page}", headers={"Authorization": authorization}
    )
    try:
        with urllib.request.urlopen(asked, timeout=60) as answer:
            return answer.read().decode()
    except urllib.error.HTTPError as refused:
        return refused.read().decode()
