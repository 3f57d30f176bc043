"""Demo that refreshes the catalogue, then confirms orders while a cluster master is killed."""

import os
import signal
import sys
import time
from urllib.parse import urlsplit

from catalogue.data import Trend, forecast
from catalogue.orders import confirm
from catalogue.workflow import refresh
from celery.result import AsyncResult, ResultSet
from redis import RedisCluster

from celeriac import NotSent, create_app

ORDERS = 200
WITHIN_S = 120


def main() -> int:
    """Send the tasks, kill a master halfway through, and print the results."""
    create_app()
    parts = AsyncResult(refresh.delay().get(timeout=WITHIN_S)).get(timeout=WITHIN_S)
    print(f"\nThe catalogue has {parts} parts, from three price lists.")
    began, results = time.monotonic(), []
    for number in range(ORDERS):
        if number == ORDERS // 2:
            print(f"Half of {ORDERS} orders are sent; a master of the Redis Cluster is killed.")
            kill_a_master()
        results.append(send(number))
    cents, took_s = ResultSet(results).join(timeout=WITHIN_S), time.monotonic() - began
    print(f"All {len(cents)} orders are confirmed after {took_s:.1f} s, {sum(cents) / 100:,.2f} in all.")
    trend = Trend("gear-20", (780, 790, 805, 815))
    print(f"Next week {trend.part} will cost {forecast.delay(trend).get(timeout=WITHIN_S) / 100:.2f}.")
    confirm.delay("lost", "no-such-part", 1)
    print("An order for an unknown part is now a dead letter: celeriac dead list\n")
    return 0


def send(number: int) -> AsyncResult:
    """Send an order, retrying until its queue has a master and a replica. Confirming an order twice is harmless."""
    while True:
        try:
            return confirm.delay(f"order-{number}", "gear-20", 1 + number % 3)
        except NotSent:
            time.sleep(0.2)


def kill_a_master() -> None:
    """Kill the master that holds the queue of orders with SIGKILL, to simulate a crash."""
    first = urlsplit(os.environ["BROKER_URL"].partition(";")[0])
    with RedisCluster(host=first.hostname or "", port=first.port or 0) as cluster:
        master = cluster.get_node_from_key("{high_priority_queue}")
        os.kill(cluster.info("server", target_nodes=master)["process_id"], signal.SIGKILL)


if __name__ == "__main__":
    sys.exit(main())
