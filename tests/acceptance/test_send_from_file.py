"""`celeriac send --from` sends every record of a file, or says where it stopped."""

import json

TASKS = """\
from datetime import date

import celeriac


@celeriac.task(name="shop.bill")
def bill(shop: str, number: int, day: date | None = None):
    with open("billed.log", "a") as log:
        print(shop, repr(number), repr(day), file=log)
"""
PLAN = """\
[celeriac]
imports = ["shop_tasks"]

[queues.default]
max_length = 600
when_full = "reject"

[pools.web]
queues = ["default"]
executor = "solo"
"""


def count_ready(shop) -> int:
    return json.loads(shop.celeriac("queues", "--json").stdout)["queues"][0]["ready"]


def test_each_record_runs_with_the_types_of_the_task(project, eventually):
    shop = project(plan=PLAN, tasks=TASKS)
    shop.write("bills.csv", "Number;Day\r\n1;2025-12-31\r\n2;\r\n")
    log = shop.write("billed.log", "")
    assert len(shop.celeriac("send", "shop.bill", "north", "--from", "bills.csv").stdout.split()) == 2
    piped = shop.celeriac("send", "shop.bill", "--from", "-", "--json", stdin='["south", 3]\n')
    assert len(json.loads(piped.stdout)["task_ids"]) == 1

    shop.start_celeriac("worker", "web")
    expected = ["north 1 datetime.date(2025, 12, 31)", "north 2 None", "south 3 None"]
    eventually(lambda: log.read_text().splitlines() == expected)


def test_dry_run_and_a_bad_last_record_send_nothing(project):
    shop = project(plan=PLAN, tasks=TASKS)
    shown = shop.celeriac("send", "shop.bill", "--from", "-", "--dry-run", stdin='["north", 1]\n')
    assert json.loads(shown.stdout) == {"args": ["north", 1], "kwargs": {}}
    refused = shop.celeriac("send", "shop.bill", "--from", "-", stdin='["north", 1]\n' * 501 + '["north"]\n')
    assert (refused.returncode, "standard input:502" in refused.stderr) == (2, True)
    assert count_ready(shop) == 0


def test_sending_continues_from_the_line_at_which_it_failed(project):
    shop = project(plan=PLAN, tasks=TASKS)
    shop.write("bills.csv", "number\n" + "".join(f"{number}\n" for number in range(700)))
    send = ("send", "shop.bill", "north", "--from", "bills.csv")
    failed = shop.celeriac(*send)
    assert "UP-027 500 of 700 calls were sent. " in failed.stderr
    assert "--start-line 502" in failed.stderr
    assert len(failed.stdout.split()) == count_ready(shop) == 500

    shop.write("celeriac.toml", PLAN.replace("600", "700"))
    assert shop.celeriac(*send, "--start-line", "502").returncode == 0
    assert count_ready(shop) == 700
