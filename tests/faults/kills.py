"""Helpers for killing workers at random while tasks are running, and for reading the tasks' log files."""

import random
import signal
import sys
import time
from collections import Counter
from collections.abc import Callable

from support.project import Project, Running
from support.waiting import eventually

#: The options of each worker, by name.
_WORKERS = {"worker-1": (), "worker-2": ("-P", "threads", "-c", "2")}


def lines(project: Project, name: str) -> list[str]:
    """Return the lines of a file, or an empty list if it does not exist yet."""
    path = project.folder / name
    return path.read_text().splitlines() if path.exists() else []


def keys(project: Project, name: str) -> Counter[str]:
    """Count the lines by their first word."""
    return Counter(line.split()[0] for line in lines(project, name))


def wait_for_accepted_tasks(shop: Project) -> None:
    """Wait until every task in the file `ok` has ended. A backlog may take any time, as long as it shrinks."""
    accepted = missing = set(keys(shop, "ok"))

    def has_shrunk() -> bool:
        nonlocal missing
        before, missing = missing, accepted - set(keys(shop, "ended"))
        assert len(missing) < len(before), f"{len(missing)} are lost, such as {min(missing)}"
        return True

    while missing:
        eventually(has_shrunk, within=120, every=0.5)


def kill_workers(shop: Project, kills: int, start: Callable[..., Running]) -> dict[str, Running]:
    """Repeatedly kill one of two workers while two processes send tasks. Return the workers once the tasks have run.

    `start` starts a worker, given its name and options. The project's tasks log to the file `ended`, and its
    senders stop when the file `enough` exists.
    """
    draw = random.Random(kills)
    running = {name: start(shop, name, *options) for name, options in _WORKERS.items()}
    senders = [shop.start(sys.executable, "shop_tasks.py", f"sender-{number}") for number in (1, 2)]
    eventually(lambda: len(lines(shop, "ended")) > 20, within=60)
    for _ in range(kills):
        name = draw.choice(sorted(running))
        before = len(lines(shop, "ended"))
        time.sleep(draw.uniform(0.0, 0.2))  # The random timing is the point of the test.
        running[name].signal_group(signal.SIGKILL)
        running[name].wait()
        running[name] = start(shop, name, *_WORKERS[name])
        eventually(lambda before=before: len(lines(shop, "ended")) > before, within=60)
    shop.write("enough", "")
    for sender in senders:
        assert sender.wait(within=60) == 0
    wait_for_accepted_tasks(shop)
    return running
