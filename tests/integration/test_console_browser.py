"""The console in a real browser: what people do with it, live, with the keyboard, dark and narrow."""

from __future__ import annotations

import json
import re
import time
from collections.abc import Iterator
from contextlib import closing
from datetime import timedelta
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest

from celeriac.control.broker import viewing
from celeriac.plan import Plan, Schedule
from celeriac.records import LetterFilter, Records
from servers.browser import Browser
from servers.console import app_of, keep, letter, made_in, served
from servers.project import Project
from servers.redis_server import free_port
from servers.waiting import eventually

if TYPE_CHECKING:
    from playwright.sync_api import Page

WATCHED = """\
[celeriac]
name = "shop"
imports = ["shop_tasks"]
[queues.default]
[pools.web]
queues = ["default"]
executor = "processes"
concurrency = 1
"""
COUNTS = """\
import logging, time
from celery import shared_task

@shared_task(name="shop.count", bind=True)
def count(self):
    logging.getLogger("shop").warning("row 3 has no price")
    self.update_state(state="PROGRESS", meta={"current": 3, "total": 10})
    while True:
        time.sleep(0.1)
"""


@pytest.fixture
def plan(tmp_path: Path) -> Plan:
    return made_in(tmp_path)


@pytest.fixture
def site(plan: Plan) -> Iterator[str]:
    with served(plan, app_of(plan)) as address:
        yield address


def heading(page: Page) -> str:
    return page.locator("h1").inner_text()


def test_somebody_finds_what_broke_tries_it_dry_and_replays_all(
    plan: Plan, site: str, browser: Browser
) -> None:
    keep(plan, *(letter(number) for number in range(30)), letter(50, message="'price'"))
    page = browser.open(site)
    assert "31 failed tasks wait for a decision" in heading(page)
    page.click("text=KeyError: 'sku'")
    assert heading(page) == "KeyError: 'sku'"
    assert "return" not in page.locator("pre.frame").first.inner_text()
    page.click("text=Try it dry")
    assert heading(page) == "30 tasks could be replayed. Nothing was done."
    page.click("text=Replay them")
    page.wait_for_selector("[role=status]")
    assert "Replayed: 30 tasks." in page.locator("[role=status]").inner_text()
    assert heading(page) == "1 task failed for 1 reason."
    with viewing(plan) as view:
        assert {it.name: it.ready for it in view.queues()}["low"] == 30


def test_somebody_edits_one_task_and_sends_it_again(plan: Plan, site: str, browser: Browser) -> None:
    keep(plan, letter(1))
    page = browser.open(f"{site}/tasks/task-0001")
    assert heading(page) == "shop.import_row is dead because it failed 3 times: KeyError: 'sku'."
    page.click("text=Edit")
    page.fill("#args", '[{"sku": 5}')
    page.click("text=Send again")
    assert "args is not a JSON list" in heading(page)
    browser.forgive("400")
    page.go_back()
    page.fill("#args", '[{"sku": 5}]')
    page.click("text=Send again")
    assert "Sent again, edited." in page.locator("[role=status]").inner_text()
    assert re.match(r"shop.import_row waits in queue low, next in line", heading(page))
    with viewing(plan) as view:
        assert view.mentions('{"sku": 5}')


def test_discarding_asks_first(plan: Plan, site: str, browser: Browser) -> None:
    keep(plan, letter(1), letter(2))
    page = browser.open(f"{site}/failures")
    page.click("text=KeyError")
    page.click("text=Discard…")
    with closing(Records(plan.state, plan.folder)) as records:
        assert records.count(LetterFilter(states=("waiting",))) == 2
        page.click("text=Discard 2 tasks")
        assert heading(page) == "Nothing that failed waits for a decision."
        assert records.count(LetterFilter(states=("discarded",))) == 2


def test_pages_change_by_themselves_but_not_under_somebody_who_selects(
    plan: Plan, site: str, browser: Browser
) -> None:
    page = browser.open(f"{site}/failures")
    assert heading(page) == "Nothing that failed waits for a decision."
    keep(plan, letter(1))
    eventually(lambda: _pumped(page) and heading(page) == "1 task failed for 1 reason.")
    page.evaluate("getSelection().selectAllChildren(document.querySelector('h1'))")
    keep(plan, letter(2))
    page.wait_for_timeout(5000)
    assert heading(page) == "1 task failed for 1 reason."
    page.evaluate("getSelection().removeAllRanges()")
    eventually(lambda: _pumped(page) and heading(page) == "2 tasks failed for 1 reason.")


def test_a_page_is_live_though_it_could_not_connect_at_first(plan: Plan, site: str, browser: Browser) -> None:
    browser.forgive("Failed to fetch|ERR_FAILED")
    page = browser.open()
    failed: list[str] = []

    def fail_once(route: Any) -> None:
        is_stream = "text/event-stream" in route.request.headers["accept"]
        if is_stream and not failed:
            failed.append(route.request.url)
            route.abort()
        else:
            route.continue_()

    page.route("**/failures", fail_once)
    page.goto(f"{site}/failures")
    eventually(lambda: _pumped(page) and failed)
    keep(plan, letter(1))
    eventually(lambda: _pumped(page) and heading(page) == "1 task failed for 1 reason.")


def test_a_page_is_live_though_one_of_its_scripts_came_late(plan: Plan, site: str, browser: Browser) -> None:
    page = browser.open()

    def delay(route: Any) -> None:
        page.wait_for_timeout(1000)
        route.continue_()

    page.route(lambda url: "hx-sse" in url, delay)
    page.goto(f"{site}/failures")
    keep(plan, letter(1))
    eventually(lambda: _pumped(page) and heading(page) == "1 task failed for 1 reason.")


def _pumped(page: Page) -> bool:
    """Let the browser work: Playwright only hears of it while it is asked for something."""
    page.wait_for_timeout(50)
    return True


def test_keys_lead_to_the_search_and_through_the_rows(plan: Plan, site: str, browser: Browser) -> None:
    keep(plan, letter(1), letter(2, message="'price'"))
    page = browser.open(f"{site}/failures")
    for key in "jjk":
        page.keyboard.press(key)
    assert page.evaluate("document.activeElement.innerText") == "KeyError: 'sku'"
    page.keyboard.press("?")
    assert page.locator("#keys").is_visible()
    page.keyboard.press("Escape")
    page.keyboard.press("Enter")
    page.wait_for_url("**/failures/*")
    page.goto(site)
    page.keyboard.press("/")
    page.keyboard.type("task-0001/")
    assert page.locator("input[type=search]").input_value() == "task-0001/"


def test_somebody_watches_a_running_task_and_cancels_it(project: Any, browser: Browser) -> None:
    shop: Project = project(plan=WATCHED, tasks=COUNTS)
    port = free_port()
    shop.start_celeriac("worker", "web")
    shop.start_celeriac("console", "--address", f"127.0.0.1:{port}").wait_for_log("console: ")
    task_id = json.loads(shop.celeriac("send", "shop.count", "--json").stdout)["task_id"]
    page = browser.open(f"http://127.0.0.1:{port}/tasks/{task_id}")
    page.wait_for_selector("main progress")
    assert "shop.count is running" in heading(page)
    assert "row 3 has no price" in page.locator("h2:text('What it logs') + pre").inner_text()
    assert "time.sleep(0.1)" in page.locator("h2:text('Where it is now') + pre").inner_text()
    page.click("text=Cancel…")
    page.click("text=Cancel this task")
    eventually(lambda: _pumped(page) and "revoked" in heading(page))


@pytest.mark.parametrize("width", [375, 1280])
def test_no_page_is_wider_than_its_window_and_hostile_text_runs_nothing(
    plan: Plan, site: str, browser: Browser, width: int
) -> None:
    long = "x" * 400 + "<img src=x onerror=document.title='gone'><script>document.title='gone'</script>"
    keep(plan, letter(1, message=long, task=long[:500], exception=long, args=[long], traceback=long))
    page = browser.open(width=width, is_dark=width == 375)
    for path in ("/", "/failures", "/tasks/task-0001", "/tasks/task-0001/edit", "/tasks", "/operations"):
        page.goto(f"{site}{path}")
        assert page.evaluate("document.documentElement.scrollWidth") <= width, path
        assert page.title() != "gone"


@pytest.mark.parametrize("is_dark", [False, True])
def test_axe_finds_nothing_that_keeps_people_from_using_a_page(
    tmp_path: Path, browser: Browser, is_dark: bool
) -> None:
    from axe_playwright_python.sync_playwright import Axe

    plan = made_in(tmp_path, schedules={"daily": Schedule(task="shop.import_row", every=timedelta(hours=1))})
    keep(plan, letter(1), letter(2, message="'price'"))
    with served(plan, app_of(plan)) as site:
        page = browser.open(f"{site}/failures", is_dark=is_dark)
        fault = page.locator("td a").first.get_attribute("href")
        menu = [link.get_attribute("href") for link in page.locator("nav a").all()]
        for path in (*menu, fault, "/tasks/task-0001", "/tasks/task-0001/edit"):
            page.goto(f"{site}{path}")
            found = Axe().run(page).response["violations"]
            assert [(it["id"], it["nodes"][0]["html"]) for it in found] == [], path


def test_the_command_serves_it_and_another_port_is_taken_only_where_nobody_asked(
    project: Any,
) -> None:
    shop: Project = project()
    port = free_port()
    console = shop.start_celeriac("console", "--address", f"127.0.0.1:{port}")
    console.wait_for_log(f"console: http://127.0.0.1:{port}")
    taken = shop.celeriac("console", "--address", f"127.0.0.1:{port}")
    assert taken.returncode == 1
    assert "CONSOLE-022" in taken.stderr
    began = time.monotonic()
    assert console.stop() == 0
    assert time.monotonic() - began < 8
