"""The examples of the PostgreSQL pages work."""

import re
import sys
from pathlib import Path

import psycopg
import pytest

from celeriac.plan import Plan, check, read_plan

DOCS = Path(__file__).resolve().parents[2] / "docs"
PAGE = "".join((DOCS / part / "postgresql.md").read_text() for part in ("how-to", "reference"))
PLANS = re.findall(r"```toml\n(.*?)```", PAGE, re.DOTALL)
TASKS = """\
from celery import shared_task


@shared_task
def send_receipt(number):
    return f"receipt {number}"
"""


def test_plans_and_urls_are_valid(tmp_path):
    urls = re.findall(r"^\| `(\w+://[^`]*)`", PAGE, re.MULTILINE)
    assert PLANS
    assert urls
    for text in PLANS:
        (tmp_path / "celeriac.toml").write_text(text)
        assert check(read_plan(tmp_path / "celeriac.toml", environ={})) == []
    assert [problem for url in urls for problem in check(Plan(broker=url))] == []


@pytest.mark.full
def test_task_is_sent_with_the_transaction(project, postgres_url):
    plan = re.sub(r"postgresql://[^\"]*", postgres_url, PLANS[0]).replace("shop.tasks", "shop_tasks")
    shop = project(plan=f'{plan}[queues.a]\n[pools.web]\nqueues = ["a"]\nexecutor = "solo"\n', tasks=TASKS)
    with psycopg.connect(postgres_url) as connection:
        connection.execute("CREATE TABLE orders (number int)")
    shop.start_celeriac("worker", "web")
    (example,) = re.findall(r"```python\n(.*?)```", PAGE, re.DOTALL)
    head = "import celeriac\nfrom shop_tasks import send_receipt\napp = celeriac.create_app()\n"
    # The first send waits for the tables to be created, which can take long on a busy machine.
    head += "from celeriac.publish.outbox import destination\ndestination.LOOKUP_WAIT_S = 60\n"
    script = f"{head}DATABASE_URL = {postgres_url!r}\n{example}print(receipt.get(timeout=90))"
    done = shop.run(sys.executable, "-c", script, within=110)
    assert done.stdout == "receipt 42\n", done.stderr
