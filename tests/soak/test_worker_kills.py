"""With default settings, killing whole workers loses no task and dead-letters no healthy one.

Three workers of four slots run tasks of 50 ms to 2 s, some of which retry. A random worker loses all of its processes
at a random moment, and is replaced. Two tasks that kill their own worker are sent halfway through.
"""

import random
import threading
import time

import pytest

from applications.crash_shop import CrashShop, broker_url, kill_whole_worker
from support.waiting import eventually

KILLERS = ("killer-1", "killer-2")


@pytest.mark.timeout(3600)
@pytest.mark.parametrize(
    "kills", [pytest.param(10, marks=pytest.mark.full), pytest.param(200, marks=pytest.mark.soak)]
)
@pytest.mark.parametrize("broker", ["redis", "postgres", "rabbitmq"])
def test_killed_workers_harm_no_healthy_task(broker, kills, project, request, record_property):
    shop = CrashShop(project, broker_url(broker, request))
    workers = {replica: shop.start_worker(replica) for replica in (1, 2, 3)}
    dice, accepted, is_over = random.Random(kills), [], threading.Event()

    def send_steadily() -> None:
        draw = random.Random(0)
        while not is_over.wait(0.2):
            key = f"call-{len(accepted)}"
            if draw.random() < 0.1:
                shop.send("flaky", key)
            else:
                shop.send("work", key, seconds=draw.choice([0.05, 0.05, 0.2, 0.5, 1.0, 2.0]))
            accepted.append(key)

    def ready_workers() -> list[int]:
        for replica, worker in workers.items():
            if not worker.is_running():
                workers[replica] = shop.start_worker(replica)
        return [replica for replica, worker in workers.items() if " ready." in worker.log]

    def unfinished() -> set[str]:
        ready_workers()
        return {*accepted, *KILLERS} - shop.count("ended").keys() - shop.dead_letters().keys()

    sender = threading.Thread(target=send_steadily)
    sender.start()
    try:
        for kill in range(kills):
            eventually(lambda: len(ready_workers()) == 3, within=300, every=0.1)
            time.sleep(dice.uniform(0.0, 1.0))  # The random timing is the point of the test.
            kill_whole_worker(workers[dice.choice(sorted(workers))])
            if kill == kills // 2:
                for key in KILLERS:
                    shop.send("killer", key, seconds=0.2)
    finally:
        is_over.set()
        sender.join()
    eventually(lambda: not unfinished(), within=900, every=1.0)
    letters, started = shop.dead_letters(), shop.count("started")
    figures = {
        "broker": broker,
        "kills": kills,
        "accepted": len(accepted),
        "lost": len(unfinished()),
        "finished_twice": sum(count > 1 for count in shop.count("ended").values()),
        "healthy_dead_letters": len(letters.keys() - KILLERS),
        "runs_of_killers": [started[key] for key in KILLERS],
    }
    for name, value in figures.items():
        record_property(name, value)
    assert letters == dict.fromkeys(KILLERS, "poison"), figures
