"""DBOS, with `recv` and `send`. Running the module starts a worker."""

import os
import signal

from dbos import DBOS, DBOSClient

from benchmarks.events import TIMEOUT_S, WAITING
from benchmarks.harness.ticks import tick

_URL = os.environ["BENCH_BROKER_URL"]
#: With the default of one second, the measurement would be that of the polling.
_POLLING_INTERVAL_S = 0.1


@DBOS.step()
def record(number: int) -> None:
    tick(number)


@DBOS.workflow(name="await_payment")
def await_payment(number: int) -> None:
    record(number)
    DBOS.recv("paid", timeout_seconds=TIMEOUT_S)
    record(WAITING + number)


def start(number: int) -> None:
    options = {"queue_name": "payments", "workflow_name": "await_payment", "workflow_id": f"order-{number}"}
    _client.enqueue(options, number)


def report(number: int) -> None:
    _client.send(f"order-{number}", True, "paid")


if __name__ == "__main__":
    DBOS(config={"name": "bench", "system_database_url": _URL, "log_level": "WARNING"})
    DBOS.launch()
    DBOS.register_queue("payments", polling_interval_sec=_POLLING_INTERVAL_S)
    print("The worker is ready.", flush=True)
    signal.pause()
else:
    _client = DBOSClient(system_database_url=_URL)
