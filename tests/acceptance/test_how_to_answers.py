"""The code and commands of the short how-to pages, on a real worker."""

import json
import re
import socket
import sys
from pathlib import Path

import httpx
import pytest

from servers.redis_server import free_port

pytestmark = pytest.mark.full

PAGES = Path(__file__).resolve().parents[2] / "docs" / "how-to"
PLAN = '[celeriac]\nimports = ["shop_tasks"]\n[queues.default]\n[pools.web]\nqueues = ["default"]\nconcurrency = 1\n'
NESTED_TASKS = """
import asyncio
import celeriac
from celery import chord

@celeriac.task(bind=True)
def outer(self):
    if not self.request.retries:
        raise self.retry(countdown=0)
    report("called")
    report.apply(["applied"])
    report.delay("sent")
    coroutine.delay()
    fail.apply_async(link_error=errback.s())
    chord([report.si("in a chord")], report.si("after a chord")).delay()
    limited.delay()
    resumable.delay()
    replaced.delay()

@celeriac.task(policy=celeriac.Policy(concurrency=1, pickle=True))
def limited():
    report("under a limit")

@celeriac.task
def resumable():
    celeriac.sleep("wait", "1s")
    report("after a sleep")

@celeriac.task(bind=True)
def replaced(self):
    return self.replace(report.si("in a replacement"))

@celeriac.task
async def coroutine():
    await asyncio.to_thread(report, "in a thread")
    await report.adelay("sent by a coroutine")

@celeriac.task
def fail():
    raise ValueError

@celeriac.task
def errback(request, error, traceback):
    report("in an errback")

@celeriac.task
def report(how):
    logging.getLogger("shop").warning("reached: %s", how)
"""


def shown(page: str, language: str) -> str:
    return "\n".join(re.findall(rf"```{language}\n(.*?)```", (PAGES / page).read_text(), re.DOTALL))


def test_process_is_set_up_before_its_first_task(project, eventually):
    shop = project(plan=PLAN, tasks=shown("process-setup.md", "python") + "    open('closed', 'w').close()\n")
    worker = shop.start_celeriac("worker", "web")
    eventually((shop.folder / "shop.db").exists, within=60)
    assert shop.celeriac("send", "shop_tasks.count_tables", "--wait").stdout == "0\n"
    worker.stop()
    assert (shop.folder / "closed").exists()


def test_remote_debugger_stops_in_the_task(project):
    shop = project(plan=PLAN, tasks=shown("debug.md", "python"))
    shop.environ["CELERY_RDB_PORT"] = str(free_port())
    worker = shop.start_celeriac("worker", "web")
    shop.celeriac("send", "shop_tasks.pay", "5")
    worker.wait_for_log("Waiting for client")
    port = int(re.findall(r"127\.0\.0\.1 (\d+)", worker.log)[0])
    with socket.create_connection(("127.0.0.1", port), timeout=60) as client, client.makefile() as replies:
        client.sendall(b"p amount * 111\n")
        assert any("(Pdb) 555" in line for line in replies)
        client.sendall(b"continue\n")
        worker.wait_for_log("succeeded")


@pytest.mark.parametrize("executor", ["processes", "prefork", "threads", "asyncio", "gevent", "solo"])
def test_request_id_follows_its_task_and_reaches_no_other(project, eventually, executor):
    plan = PLAN + f'executor = "{executor}"\n[logs]\nformat = "json"'
    shop = project(plan=plan, tasks=shown("request-id.md", "python") + NESTED_TASKS)
    worker = shop.start_celeriac("worker", "web")

    def logged_ids() -> dict[str, str | None]:
        records = [json.loads(line) for line in worker.log.splitlines() if '"reached: ' in line]
        return {
            record["message"].removeprefix("reached: "): record["extra"]["request_id"] for record in records
        }

    shop.run(
        sys.executable, "-c", "import shop_tasks as shop; shop.request_id.set('r-7'); shop.outer.delay()"
    )
    ways = ["called", "applied", "sent", "in a thread", "sent by a coroutine", "in an errback"]
    ways += ["in a chord", "after a chord", "under a limit", "after a sleep", "in a replacement"]
    eventually(lambda: len(logged_ids()) == len(ways), within=60)
    # This sender does not import the recipe, so its message has no header that could replace a leaked id.
    send = "import celeriac; celeriac.create_app().send_task('shop_tasks.report', ['unrelated'])"
    shop.run(sys.executable, "-c", send)
    worker.wait_for_log("reached: unrelated")
    assert logged_ids() == {**dict.fromkeys(ways, "r-7"), "unrelated": None}


def test_task_is_sent_over_http(project):
    shop, address = project(plan=PLAN + shown("other-languages.md", "toml")), f"127.0.0.1:{free_port()}"
    shop.environ["CONSOLE_AUTH"] = "storefront:s3cret"
    worker = shop.start_celeriac("worker", "web")
    shop.start_celeriac("console", "--address", address).wait_for_log(address)
    body = json.loads(re.findall(r"--json '(.*)'", shown("other-languages.md", "bash"))[0])
    headers = {"Authorization": "Bearer s3cret", "Accept": "application/json"}
    with httpx.Client(base_url=f"http://{address}", headers=headers, timeout=60, trust_env=False) as client:
        task_id = client.post("/send", json=body).json()["data"]["task_id"]
        worker.wait_for_log(f"{task_id}] succeeded")
        assert client.get(f"/tasks/{task_id}").status_code == 200


def test_customer_is_erased_by_key(project, eventually):
    plan, customer = PLAN + shown("erase-data.md", "toml").replace("shop.*", "shop.fail"), "ann@example.org"
    shop = project(plan=plan.replace('key = "customer"', 'key = "message"'))
    up = shop.start_celeriac("up")
    up.wait_for_log("ready: ")
    shop.celeriac("send", "shop.fail", customer)

    def found() -> list[bool]:
        commands = (("dead", "export", "--state", "all"), ("runs", "--text", customer, "--json"))
        return [customer in shop.celeriac(*command).stdout for command in commands]

    eventually(lambda: all(found()), within=60, every=1)
    up.stop()
    assert shop.celeriac("erase", "--key", customer).returncode == 2
    assert "Would erase 1 task." in shop.celeriac("erase", "--key", customer, "--dry-run").stdout
    assert all(found())
    erased = shop.celeriac("erase", "--key", customer, "--yes")
    assert (erased.returncode, erased.stdout) == (0, "Erased 1 task.\n"), erased.stderr
    assert not any(found())
