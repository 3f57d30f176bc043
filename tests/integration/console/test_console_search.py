"""Wherever a task is, the search box finds it by id and its page explains why it is there."""

import json
import re
import sys

import pytest

from applications.console import TOKEN, start_console
from support.waiting import eventually

PLAN = """\
[celeriac]
name = "shop"
imports = ["shop_tasks"]
[queues.default]
[queues.idle]
[pools.web]
queues = ["default"]
executor = "threads"
concurrency = 3
mingle = false
grace = "1s"
[pools.none]
queues = ["idle"]
replicas = 0
[records]
[tasks.rated]
rate = "1/h"
[tasks.limited]
concurrency = 1
[tasks.guarded]
breaker = { name = "smtp", failures = 1, cool_down = "1h" }
[tasks.debounced]
debounce = { quiet = "1h", key = "" }
[tasks.batched]
batch = { size = 100, wait = "1h" }
"""
TASKS = """\
import pathlib, time
from celery import shared_task

def succeed(rows=None):
    return 1

def fail():
    raise ValueError("no")

def block():
    while not pathlib.Path("finish").exists():
        time.sleep(0.1)

def retry(self):
    raise self.retry(countdown=3600)

plain, rated, debounced, batched, held = (
    shared_task(name=name)(succeed) for name in ("plain", "rated", "debounced", "batched", "held")
)
failing, guarded = (shared_task(name=name)(fail) for name in ("failing", "guarded"))
limited = shared_task(name="limited")(block)
retrying = shared_task(name="retrying", bind=True)(retry)
"""
SEND = """\
import json, celeriac
app = celeriac.create_app()
from shop_tasks import *

rated.delay().get(timeout=120)
guarded.delay().get(timeout=120, propagate=False)
sent = {
    "unread": plain.apply_async(queue="idle"),
    "behind": plain.apply_async(queue="idle"),
    "delayed": plain.apply_async(countdown=3600),
    "revoked": plain.apply_async(countdown=3600),
    "rate": rated.delay(),
    "running": limited.delay(),
    "concurrency": limited.delay(),
    "breaker": guarded.delay(),
    "retrying": retrying.delay(),
    "dead": failing.delay(),
    "expired": plain.apply_async(expires=0.001),
    "paused": held.delay(),
    "debounced": debounced.delay(),
    "batch": batched.delay([1]),
    "event": celeriac.wait_for("paid", then=plain.s()),
}
print(json.dumps({case: result.id for case, result in sent.items()}))
"""
#: The states that each case may be listed in, and a word that its explanation must contain.
CASES = {
    "unread": ("ready", "idle"),
    "behind": ("ready", "behind 1"),
    "delayed": ("scheduled", "until|scheduled"),
    "rate": ("blocked|scheduled", "1/h"),
    "running": ("running", "web-1"),
    "concurrency": ("blocked", "concurrency"),
    "breaker": ("blocked|scheduled", "smtp"),
    "retrying": ("scheduled", "retr"),
    "dead": ("dead", "ValueError"),
    "expired": ("expired", "expired"),
    "paused": ("blocked", "paused"),
    "revoked": ("revoked", "revoked|cancelled"),
    "debounced": ("blocked|scheduled", "debounce|quiet"),
    "batch": ("blocked", "batch"),
    "event": ("blocked", "paid"),
}


@pytest.mark.full
def test_every_case_is_found_and_explained(project, browser):
    shop = project(plan=PLAN, tasks=TASKS)
    assert shop.celeriac("pause", "task:held").returncode == 0
    shop.start_celeriac("recorder")
    shop.start_celeriac("worker", "web")
    url = start_console(shop)
    sender = shop.run(sys.executable, "-c", SEND, within=180)
    assert sender.returncode == 0, sender.stderr
    ids = json.loads(sender.stdout)
    shop.celeriac("cancel", ids["revoked"])
    browser.forgive("503")
    page = browser.open(f"{url}/tasks?login={TOKEN}")

    def search(text):
        page.goto(f"{url}/tasks")
        page.get_by_role("main").get_by_label("Search tasks").fill(text)
        page.keyboard.press("Enter")
        page.wait_for_url(re.compile("search="))

    def explains(case):
        state, word = CASES[case]
        search(ids[case])
        rows = page.locator("tbody tr").all_inner_texts()
        assert len(rows) == 1, (case, rows)
        assert re.search(state, rows[0]), (case, rows)
        page.locator("tbody a").click()
        page.wait_for_url(f"**/tasks/{ids[case]}")
        explanation = " ".join(page.locator(".summary, .hint").all_inner_texts())
        assert re.search(word, explanation), (case, explanation)
        return True

    for case in CASES:
        eventually(lambda case=case: explains(case), every=1)
    search("no-such-task-id")
    page.get_by_text("look it up in all stores").click()
    page.get_by_text("Next step:").wait_for()
    shop.write("finish", "")
