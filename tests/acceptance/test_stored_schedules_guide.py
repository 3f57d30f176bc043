"""The FastAPI application of docs/how-to/stored-schedules.md, with a real beat and a real worker."""

from __future__ import annotations

import json
import re
import sys
from pathlib import Path

import pytest

GUIDE = Path(__file__).parents[2] / "docs/how-to/stored-schedules.md"
CLIENT = """
from fastapi.testclient import TestClient
from celeriac import Schedule
from web import api, operator

client = TestClient(api)
assert client.put("/customers/1/report?zone=Mars/Base").status_code == 422
for customer in (1, 2):
    assert client.put(f"/customers/{customer}/report?zone=Asia/Tokyo").is_success
assert client.delete("/customers/2/report").is_success
assert [report.name for report in operator.schedules(search="report")] == ["report-1"]
assert not operator.set_schedule("report-1", operator.get_schedule("report-1"))
operator.set_schedule("often", Schedule(task="tasks.report", every="1s", args=[7]))
"""


@pytest.mark.full(except_for=["sqlite"])
@pytest.mark.parametrize("broker", ["sqlite", "redis", "postgres"])
def test_the_guide_works(broker, project, request, eventually):
    shop, url = project(), None
    if broker == "postgres":
        url = request.getfixturevalue("postgres_url")
    elif broker == "redis":
        server = request.getfixturevalue("redis_server")
        server.flush()
        url = server.url
    for name, text in re.findall(r"`([\w.]+)`:\n\n```\w+\n(.*?)```", GUIDE.read_text(), re.DOTALL):
        if url:
            text = text.replace('name = "shop"', f'name = "shop"\nbroker = "{url}"')  # noqa: PLW2901
        shop.write(name, text)
    up = shop.start("celeriac", "up")
    shop.write("client.py", CLIENT)
    client = shop.run(sys.executable, "client.py")
    assert client.returncode == 0, client.stderr
    eventually(lambda: re.search(r"report for 7, due at 20[\d :-]+\+00:00", up.log), within=60)
    assert shop.celeriac("schedule", "delete", "often").stdout == "deleted often\n"

    backfill = shop.celeriac("schedule", "run", "report-1", "--from", "2026-01-05", "--to", "2026-01-11")
    assert "sent 1 of 1 past occurrence" in backfill.stdout, backfill.stderr
    eventually(lambda: "report for 1, due at 2026-01-05 00:00:00+00:00" in up.log, within=60)

    shop.write("tasks.py", (shop.folder / "tasks.py").read_text().replace("int)", "int, month: int)"))
    checked = shop.celeriac("check", "--pending")
    assert 'schedule "report-1"' in checked.stdout + checked.stderr
    if broker == "redis":
        moved = shop.celeriac("move", "--to", "sqlite:///new.db", "--json")
        assert json.loads(moved.stdout)["schedules"] == ["report-1"], moved.stderr
