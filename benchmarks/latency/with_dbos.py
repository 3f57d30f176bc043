"""DBOS, with a queue's global concurrency as the limit. Running the module starts a worker."""

import os
import signal

from dbos import DBOS

from benchmarks import latency

#: With the default of one second, a slot would run one task a second.
_POLLING_INTERVAL_S = 0.01

DBOS(
    config={
        "name": "bench",
        "application_version": "1",
        "system_database_url": os.environ["BENCH_BROKER_URL"],
        "log_level": "WARNING",
    }
)


@DBOS.workflow(name="work")
def work(number: int) -> None:
    latency.work(number)


def send(numbers: range) -> None:
    DBOS.listen_queues([])
    DBOS.launch()
    queue = DBOS.register_queue(
        "work",
        worker_concurrency=latency.SLOTS,
        global_concurrency=latency.LIMIT if "BENCH_LIMITED" in os.environ else None,
        polling_interval_sec=_POLLING_INTERVAL_S,
    )
    for number in numbers:
        queue.enqueue(work, number)
    DBOS.destroy()


if __name__ == "__main__":
    DBOS.launch()
    signal.pause()
