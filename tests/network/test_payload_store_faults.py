"""While the payload store is unreachable, sends are refused and accepted tasks wait."""

import zlib
from contextlib import closing
from urllib.parse import urlsplit

import pytest

import celeriac
from applications.payload_shop import PLAN, TASKS
from faults.network_proxy import NetworkLink
from servers.s3_bucket import new_bucket, use_mock_aws

TEXT = "x" * 300_000


@pytest.mark.timeout(300)
@pytest.mark.full(except_for=["cut"])
@pytest.mark.parametrize("fault", [{}, {"requests": False}], ids=["cut", "replies dropped"])
def test_tasks_wait_for_the_payload_store(fault, project, sqs_server, monkeypatch, eventually):
    store = new_bucket(monkeypatch, sqs_server)
    plan = PLAN.format(
        broker="sqlite:///broker.db", executor="processes", store=store, grace="1h", deadline="2s"
    )
    with NetworkLink(f"http://127.0.0.1:{sqs_server.port}") as link:
        use_mock_aws(monkeypatch, urlsplit(link.url).port)
        shop = project(plan=plan, tasks=TASKS)
        with closing(celeriac.create_app(shop.write("sender.toml", plan.replace('"shop_tasks"', "")))) as app:

            def send():
                try:
                    return app.send_task("checksum", [TEXT])
                except celeriac.NotSent as error:
                    assert (error.code, error.sent_nothing) == ("PAYLOAD-001", True)
                    return None

            loading = eventually(send)
            link.cut(**fault)
            worker = shop.start_celeriac("worker", "all")
            assert send() is None
            # The only slot is not held up by the task that cannot be loaded.
            assert app.send_task("checksum", [""]).get(timeout=60) == 0
            storing = (app.signature("produce", [len(TEXT)]) | app.signature("checksum")).delay()
            worker.wait_for_log("waiting for the payload store")
            assert (loading.state, storing.parent.state) == ("PENDING", "PENDING")
            link.heal()
            assert loading.get(timeout=60) == storing.get(timeout=60) == zlib.crc32(TEXT.encode())
            assert (shop.folder / "started").read_text() == "run"
