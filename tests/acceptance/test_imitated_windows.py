"""What a colleague on Windows can do, on an imitation: Linux, with the POSIX-only modules and calls removed."""

import sys

import pytest

SITECUSTOMIZE = """\
import select

del select.poll, select.POLLIN, select.POLLOUT
vars(select).pop("epoll", None)

import os, shutil, signal, socket, sys

# These choose their imports by the name of the platform, as pytest does with getuid.
import billiard.pool, psutil

for name in "fcntl pwd grp resource termios pty tty syslog".split():
    sys.modules[name] = None
for module, names in (
    (os, "fork register_at_fork geteuid getgid getegid getpgid getsid setsid killpg fchmod fchown chown "
         "pread pwrite mkfifo statvfs uname getloadavg sched_getaffinity set_blocking fdatasync memfd_create "
         "environb O_CLOEXEC O_NOFOLLOW O_NONBLOCK O_DIRECTORY"),
    (signal, "SIGKILL SIGHUP SIGQUIT SIGUSR1 SIGUSR2 SIGALRM SIGRTMIN alarm setitimer pthread_kill"),
    (socket, "MSG_DONTWAIT"),
):
    for name in names.split():
        vars(module).pop(name, None)
# Python chooses these when it imports their modules, by the calls that exist.
os.process_cpu_count = os.cpu_count
shutil._rmtree_impl = shutil._rmtree_unsafe
"""

PLAN = """\
[celeriac]
imports = ["shop_tasks"]
{broker}
[queues.default]
[pools.web]
queues = ["default"]
concurrency = 1
[metrics]
[payloads]
store = "payloads"
[tasks."shop.add"]
unique = {{ until = "done" }}
concurrency = 1
retry = {{ limit = 1, backoff = "1ms" }}
"""

TASKS = """\
import celeriac

@celeriac.task(name="shop.add")
def add(x, y):
    return x + y
"""

SEND = """\
import asyncio
import celeriac
from celery import Celery

app = celeriac.adopt(Celery("shop"))
from shop_tasks import add

async def wait():
    return await (await add.adelay(3, 4)).aget(timeout=60)

print(add.delay(2, 3).get(timeout=60), asyncio.run(wait()), len(add.delay("a" * 2**21, "b").get(timeout=60)))
"""

INLINE_TESTS = """\
from shop_tasks import add

def test_result(celeriac_sent):
    assert add.delay(2, 3).get() == 5
    assert len(add.delay("a" * 2**21, "b").get()) == 2**21 + 1

def test_dead_letter(celeriac_letters):
    add.delay(2, "3")
    celeriac_letters.one(add, attempts=2)
"""

LOCK_TWICE = """\
from pathlib import Path
from celeriac.system.locks import hold_file_lock

for _ in range(2):
    with hold_file_lock(Path("lock")) as first, hold_file_lock(Path("lock"), waits=False) as second:
        print(first, second)
"""


def imitate_windows(shop):
    """Make the processes that the project starts from now on lack what Windows lacks."""
    shop.write("windows/sitecustomize.py", SITECUSTOMIZE)
    shop.environ["PYTHONPATH"] = f"{shop.folder / 'windows'}:{shop.environ['PYTHONPATH']}"
    return shop


@pytest.mark.full
@pytest.mark.parametrize("server", ["redis_server", "postgres_url", "rabbitmq_server"])
def test_tasks_are_sent_to_a_server_and_their_results_are_read(project, request, server):
    found = request.getfixturevalue(server)
    url = found if server == "postgres_url" else found.url
    shop = project(plan=PLAN.format(broker=f'broker = "{url}"'), tasks=TASKS)
    shop.start_celeriac("worker", "web")
    sent = imitate_windows(shop).run(sys.executable, "-c", SEND, within=120)
    assert not sent.stderr, sent.stderr
    assert sent.stdout == f"5 7 {2**21 + 1}\n"
    assert shop.celeriac("send", "shop.add", "5", "6", "--wait", "60", anew=True).stdout == "11\n"


@pytest.mark.full
def test_inline_tests_pass(project):
    shop = imitate_windows(project(plan=PLAN.format(broker=""), tasks=TASKS))
    shop.write("test_shop.py", INLINE_TESTS)
    shop.environ["PYTEST_DISABLE_PLUGIN_AUTOLOAD"] = "1"
    ran = shop.run(sys.executable, "-m", "pytest", "-p", "celeriac.testing.plugin", "-q", within=120)
    assert "2 passed" in ran.stdout, ran.stdout + ran.stderr


@pytest.mark.full(except_for=["celeriac up"])
@pytest.mark.parametrize(
    "command", ["celeriac up", "celeriac worker web", "celeriac send shop.add 1 2", "proj"]
)
def test_workers_and_the_embedded_broker_suggest_wsl(project, command):
    shop = imitate_windows(project(plan=PLAN.format(broker=""), tasks=TASKS))
    shop.write("proj.py", "import celeriac\nceleriac.create_app(broker_url='memory://').Worker()\n")
    refused = shop.run(sys.executable, "-m", *command.split())
    assert refused.returncode != 0
    assert "APP-156" in refused.stderr, refused.stderr
    assert "WSL" in refused.stderr
    assert "Traceback" not in refused.stdout + refused.stderr


@pytest.mark.full
def test_the_adopt_command_suggests_wsl(project):
    shop = imitate_windows(project(plan=PLAN.format(broker=""), tasks=TASKS))
    (shop.folder / "celeriac.toml").unlink()
    shop.write("proj.py", "from celery import Celery\napp = Celery('proj')\n")
    refused = shop.run(sys.executable, "-m", "celeriac", "adopt", "-A", "proj")
    assert "APP-156" in refused.stderr, refused.stderr
    assert "Traceback" not in refused.stderr


def test_the_lock_of_the_spool_and_the_outbox_has_one_holder(project):
    assert imitate_windows(project()).run(sys.executable, "-c", LOCK_TWICE).stdout == "True False\n" * 2
