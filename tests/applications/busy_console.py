"""A console during an incident, with long names and long lists on its pages. A real worker runs the tasks."""

import re
import sys
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any, NamedTuple

import httpx

from applications.console import BEARER, TOKEN, keep, letter, record
from celeriac.console.pages import SECTIONS
from celeriac.plan import read_plan
from celeriac.records import Description, EventDetail, Run, RunError, RunEvent
from servers.redis_server import free_port
from support.project import Project
from support.waiting import eventually

WEBHOOK = "shop.integrations.webhooks.deliver_order_confirmation"
IMPORT = "shop.catalogue.importing.import_supplier_price_row"
ARGUMENTS = {
    "customer": "northwind-traders",
    "endpoint": "https://hooks.example.org/v2/orders/confirmed",
    "note": "Leave the parcel with the neighbour if nobody is at home, and send a message afterwards.",
}
PLAN = f"""\
[celeriac]
name = "shop"
imports = ["shop_tasks"]
[queues.default]
max_wait = "1m"
[queues.low]
[queues.supplier_catalogue_imports]
[pools.web]
queues = ["default", "low"]
executor = "threads"
concurrency = 3
[pools.imports]
queues = ["supplier_catalogue_imports"]
[tasks."{IMPORT}"]
queue = "supplier_catalogue_imports"
key = "customer"
concurrency = 2
[schedules.nightly_supplier_price_refresh]
task = "shop.orders.fulfilment.reserve_stock"
cron = "0 3 * * *"
[records]
arguments = "full"
"""
TASKS = f"""\
import logging, time
import celeriac
from celery import shared_task

@shared_task(name="{WEBHOOK}")
def deliver(**fields): ...

@shared_task(name="{IMPORT}")
def import_row(customer, **fields): ...

@shared_task(name="shop.orders.fulfilment.reserve_stock")
def reserve(): ...

@shared_task(name="shop.orders.fulfilment.pack_parcel")
def pack(): ...

@shared_task(name="shop.orders.payments.charge_stored_credit_card")
def charge(**fields):
    for number in range(60):
        logging.getLogger("shop").warning("The bank has not answered request %d", number)
    raise ConnectionError("the bank did not answer within 10 s")

@shared_task(name="shop.orders.refunds.approve_large_refund")
def approve(**fields):
    for number in range(30):
        celeriac.step(f"check_order_line_{{number}}", int)
    celeriac.receive("approval", key="refund-7", timeout="3d")

@shared_task(name="shop.support.assistant.answer_question")
def answer():
    celeriac.write_stream("Celeriac keeps for months in a cool, dark cellar. " * 80)
    time.sleep(3600)
"""
#: Sends the tasks, and then runs the console with timeouts that a slow machine can meet.
SERVE = f"""\
import celeriac, pytest
from celery import group
from celeriac.cli.main import main
from applications.console import relax_timeouts

app = celeriac.create_app()
from shop_tasks import *

parcels = group(pack.si() for _ in range(3))
failing = charge.si(**{ARGUMENTS!r}).set(task_id="charge")
(reserve.si().set(task_id="order") | parcels | reserve.si() | failing | deliver.si()).delay()
approve.apply_async(kwargs={ARGUMENTS!r}, task_id="approval")
answer.apply_async(task_id="stream")
for _ in range(12):
    import_row.delay(**{ARGUMENTS!r})
relax_timeouts(pytest.MonkeyPatch())
main()
"""


class BusyConsole(NamedTuple):
    """The console's URL, and at least one path for each of its page routes."""

    url: str
    paths: list[str]


def record_incident(folder: Path) -> None:
    """Record dead letters, and a task that began to fail a minute ago."""
    plan, now = read_plan(folder, environ={}), time.time()
    keep(plan, *(letter(number, task=IMPORT, args=(), kwargs=ARGUMENTS) for number in range(30)))

    def attempt(ago_s: int) -> Run:
        at, is_retry = now - ago_s, ago_s <= 60
        detail = EventDetail(retried_on="OSError" if is_retry else None, release="v2" if is_retry else "v1")
        return Run(
            task_id=f"run-{ago_s}",
            history=(
                RunEvent(at, "running", "web-1@host", 1, sent_at=at - 1),
                RunEvent(at + 0.1, "retrying" if is_retry else "succeeded", "web-1@host", 1, detail=detail),
            ),
            description=Description(True, at, WEBHOOK, "default", kwargs=repr(ARGUMENTS)),
            mishap=RunError(at, "OSError('no route to hooks.example.org')") if is_retry else None,
        )

    record(plan, *map(attempt, range(1, 201)))


def wait_for_examples(api: httpx.Client, folder: Path) -> dict[str, list[str]]:
    """Wait until the tasks have run, add the incident, and return values for each path parameter."""

    def get(path: str) -> Any:
        return api.get(path).json()

    eventually(lambda: get("/tasks/charge").get("letter"), every=0.3)
    eventually(lambda: get("/tasks/stream").get("output"), every=0.3)
    eventually(lambda: get("/tasks/approval").get("state") == "blocked", every=0.3)
    eventually(lambda: "pack_parcel" in api.get("/workflows/order").text, every=0.3)
    workers = eventually(lambda: get("/workers")["workers"], every=0.3)
    # Recorded last, so that the incident is recent even on a slow machine. The action below clears the cache.
    record_incident(folder)
    api.post("/pauses", json={"kind": "key", "name": ARGUMENTS["customer"]}).raise_for_status()
    fault = max(get("/failures")["faults"]["faults"], key=lambda group: group["letters"])["id"]
    operation = api.post(f"/failures/{fault}/try", json={}).json()["data"]["id"]
    eventually(lambda: any(WEBHOOK in problem["title"] for problem in get("/")["problems"]), every=0.3)
    return {
        "task": ["charge", "approval", "stream"],
        "fault": [fault],
        "queue": ["supplier_catalogue_imports"],
        "worker": [workers[0]["name"]],
        "schedule": ["nightly_supplier_price_refresh"],
        "root": ["order"],
        "operation": [operation],
    }


def page_paths(examples: dict[str, list[str]]) -> Iterator[str]:
    """Fill in the path of every page. A new path parameter raises `KeyError` until it has an example."""
    for page in (page for section in SECTIONS for page in section.pages):
        names = re.findall(r"{(\w+)}", page.path)
        if page.path == "/tasks/{task}":
            yield from (page.path.format(task=task_id) for task_id in examples["task"])
        else:
            yield page.path.format_map({name: examples[name][0] for name in names})


@contextmanager
def busy_console(folder: Path) -> Iterator[BusyConsole]:
    """Run the project in this directory until the block ends."""
    address = f"127.0.0.1:{free_port()}"
    url = f"http://{address}"
    with (
        closing(Project(folder, plan=PLAN, tasks=TASKS, environ={"CELERIAC_CONSOLE_TOKEN": TOKEN})) as shop,
        httpx.Client(base_url=url, headers={"accept": "application/json", **BEARER}, timeout=90) as api,
    ):
        shop.environ["PYTHONPATH"] += f":{Path(__file__).parents[1]}"
        shop.start_celeriac("recorder")
        shop.start_celeriac("worker", "web")
        console = shop.start(sys.executable, "-c", SERVE, "console", "--address", address)
        console.wait_for_log(f"console: {url}")
        yield BusyConsole(url, list(page_paths(wait_for_examples(api, folder))))
