"""Every store on the plan's list has a probe, and `doctor` reports its outage."""

from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from typing import get_args

import pytest

from celeriac.control.storage.probing import PROBES, find_unavailable_stores
from celeriac.payloads import Note, payload_store_of
from celeriac.payloads.objects import Directory
from celeriac.plan import Outbox, Payloads, Sending, Spool
from celeriac.plan.stores import STORES, StoreName, stores_of
from celeriac.runtime import System
from faults.failing import failing
from support.waiting import eventually

#: For each store, a plan in which it is the file "damaged", which is neither a database nor a directory.
DAMAGED = {
    **{name: {name: "sqlite:///damaged"} for name in ("broker", "results", "state", "coordination")},
    "outbox": {"sending": Sending(outbox=Outbox(database="sqlite:///damaged"))},
    "spool": {"sending": Sending(spool=Spool(path="damaged"))},
    "payloads": {"payloads": Payloads(store="damaged")},
}


def test_every_store_is_listed_and_has_a_probe():
    assert [store.name for store in STORES] == list(get_args(StoreName)) == list(PROBES)


@pytest.mark.parametrize("name", get_args(StoreName))
def test_outage_of_each_store_is_found(system, name):
    shop = system(**DAMAGED[name])
    [store] = (store for store in stores_of(shop.plan) if store.name == name)
    (shop.plan.folder / "damaged").write_text("damaged" * 1000)
    assert store in find_unavailable_stores(System.loaded(shop.plan, shop.app), [store], 60)
    rules = (
        "broker-away",
        "results-away",
        "records-away",
        "coordination-away",
        "store-away",
        "outbox-waiting",
    )
    assert any(name in it.fix + it.at + it.message for it in shop.examine(*rules).findings)


def test_empty_payload_directory_is_an_outage_only_if_a_task_refers_to_it(system):
    shop = system(payloads=Payloads(store="large", over=1024))
    assert shop.found("store-away") == []
    shop.send("shop.convert", "celery", args=["x" * 2000])
    assert shop.found("store-away") == []
    (shop.plan.folder / "large").rename(shop.plan.folder / "unmounted")
    [found] = shop.found("store-away")
    assert "the payload store is unavailable" in found.message


def test_worker_that_cannot_write_to_a_readable_store_is_reported(system):
    shop = system(payloads=Payloads(store="large"), sending=Sending(deadline=timedelta(seconds=1)))
    store = payload_store_of(shop.app)
    with ThreadPoolExecutor() as worker, failing(Directory, "put", PermissionError("read-only key")):
        worker.submit(store.save, b"result", Note("result", "any"), encrypts=False, waits=True)
        [found] = eventually(lambda: shop.found("store-away"))
    assert "read-only key" in found.message
