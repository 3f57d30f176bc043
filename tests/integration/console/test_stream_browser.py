"""A browser follows a stream in the console, through FastAPI and through Django, while its worker is killed."""

import json
import re
import sys
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import psutil
import pytest

from applications.console import TOKEN, start_console
from servers.redis_server import free_port
from support.waiting import eventually

PLAN = """\
[celeriac]
name = "shop"
imports = ["shop_tasks"]
broker = "{broker}"
[queues.default]
[pools.web]
queues = ["default"]
executor = "{executor}"
concurrency = 1
[tasks."shop.answer"]
rates = {{ tokens = "100/h" }}
cost = {{ tokens = "words" }}
"""
TEXT = "Celeriac keeps for months in a cool, dark cellar. "
TASKS = f"""\
import asyncio, pathlib, time
import celeriac

@celeriac.task(name="shop.answer")
async def answer(words):
    celeriac.correct_cost(tokens=9)
    for number, word in enumerate({TEXT!r}.split()):
        while number >= len(pathlib.Path("allowed").read_text()):
            await asyncio.sleep(0.05)
        await celeriac.awrite_stream(word + " ")

@celeriac.task(name="shop.agent", autoretry_for=(OSError,), default_retry_delay=0)
def agent():
    def generate():
        celeriac.write_stream("You owe ")
        if not agent.request.retries:
            celeriac.write_stream("too much")
            while not pathlib.Path("allowed").read_text():
                time.sleep(0.05)
            raise OSError
        celeriac.write_stream("100 euros.")

    celeriac.write_stream("Hello. ")
    celeriac.step("search", celeriac.write_stream, "I found it. ")
    celeriac.step("generate", generate)
"""
SITE = """\
import sys
import celeriac, fastapi, uvicorn
from django.conf import settings
from django.core.asgi import get_asgi_application
from django.core.wsgi import get_wsgi_application
from django.urls import path
from uvicorn.middleware.wsgi import WSGIMiddleware
from celeriac.integrations import asgi

app, site = celeriac.create_app(), fastapi.FastAPI()
settings.configure(ROOT_URLCONF=__name__, ALLOWED_HOSTS=["*"], MIDDLEWARE=["django.middleware.gzip.GZipMiddleware"])
from celeriac.integrations.django.streams import stream_response
urlpatterns = [path("<task_id>", stream_response, {"app": app})]

@site.get("/", response_class=fastapi.responses.HTMLResponse)
def home():
    return '<link rel="icon" href="data:,"><p id="text"></p><p id="state"></p>'

@site.get("/fastapi/{task_id}")
async def follow(request: fastapi.Request, task_id: str):
    return asgi.stream_response(request, task_id)

site.mount("/django-asgi", get_asgi_application())
site.mount("/django-wsgi", WSGIMiddleware(get_wsgi_application()))
uvicorn.run(site, port=int(sys.argv[1]))
"""
FOLLOW = """id => {
  window.seen = ["", "", ""];
  ["fastapi", "django-asgi", "django-wsgi"].forEach((name, at) => {
    const source = new EventSource(`/${name}/${id}`);
    source.onmessage = event => { seen[at] += JSON.parse(event.data); };
    for (const kind of ["restarted", "succeeded"]) source.addEventListener(kind, () => { seen[at] += `[${kind}]`; });
  });
}"""


@pytest.mark.full
@pytest.mark.parametrize(
    ("store", "executor"), [("sqlite", "prefork"), ("redis", "processes"), ("postgres", "asyncio")]
)
def test_stream_survives_a_killed_worker(project, browser, request, tmp_path, store, executor):
    broker = "sqlite:///broker.db"
    if store == "redis":
        broker = request.getfixturevalue("redis_server").database(9)
    elif store == "postgres":
        broker = request.getfixturevalue("postgres_url")
    shop = project(plan=PLAN.format(broker=broker, executor=executor), tasks=TASKS)
    shop.write("allowed", "")
    port = free_port()
    worker = shop.start_celeriac("worker", "web")
    url = start_console(shop)
    shop.start(sys.executable, str(shop.write("shop_site.py", SITE)), str(port)).wait_for_log(
        "Uvicorn running"
    )
    task_id = json.loads(shop.celeriac("send", "shop.answer", "80", "--json").stdout)["task_id"]
    # The console has its real time limits, and Chromium reports the final status 204 as an aborted request.
    browser.forgive("503|ERR_ABORTED")
    console, site = browser.open(), browser.open()
    console.goto(f"{url}/tasks/{task_id}?login={TOKEN}")
    site.goto(f"http://127.0.0.1:{port}/")
    site.evaluate(FOLLOW, task_id)

    def expect(words: int, before: str = "", after: str = "") -> None:
        text = "".join(f"{word} " for word in TEXT.split()[:words])

        def is_shown() -> bool:
            assert site.evaluate("seen") == [before + text + after] * 3
            assert console.locator("#output").all_text_contents() == [text]
            return True

        shop.write("allowed", "x" * words)
        eventually(is_shown, within=90, every=0.3)

    expect(2)
    for process in worker.family():
        with suppress(psutil.NoSuchProcess):
            process.kill()
    worker.wait()
    shop.start_celeriac("worker", "web")
    expect(7, "Celeriac keeps [restarted]")
    assert "the output of its latest run" in console.inner_text("main")
    console.screenshot(path=tmp_path / "stream.png")
    expect(9, "Celeriac keeps [restarted]", "[succeeded]")


class BadGateway(BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_error(502)


@pytest.mark.full
def test_example_of_the_manual_survives_a_bad_gateway_and_a_repeated_step(project, browser):
    page_text = (Path(__file__).parents[3] / "docs/how-to/streams.md").read_text()
    [example] = re.findall(r"```javascript\n(.*?)```", page_text, re.DOTALL)
    shop = project(plan=PLAN.format(broker="sqlite:///broker.db", executor="threads"), tasks=TASKS)
    shop.write("allowed", "")
    port = free_port()
    command = sys.executable, str(shop.write("shop_site.py", SITE)), str(port)
    shop.start_celeriac("worker", "web")
    site = shop.start(*command)
    site.wait_for_log("Uvicorn running")
    task_id = json.loads(shop.celeriac("send", "shop.agent", "--json").stdout)["task_id"]
    browser.forgive("502|net::ERR_")
    page = browser.open()
    page.goto(f"http://127.0.0.1:{port}/")
    page.add_script_tag(content=f"{example}\nfollow('/fastapi/{task_id}', text, state);")

    def expect(text: str, state: str) -> None:
        eventually(lambda: page.locator("p").all_text_contents() == [text, state], within=90, every=0.3)

    expect("Hello. I found it. You owe too much", "connected")
    for process in site.family():
        process.kill()
    site.wait()
    with HTTPServer(("127.0.0.1", port), BadGateway) as proxy:
        proxy.timeout = 60
        with page.expect_response(lambda response: response.status == 502):
            proxy.handle_request()
    expect("Hello. I found it. You owe too much", "reconnecting")
    shop.write("allowed", "x")
    shop.start(*command)
    expect("Hello. I found it. You owe 100 euros.", "succeeded")
