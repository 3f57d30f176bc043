"""A worker stops even if a signal interrupts its handler for an earlier one."""

PLAN = """
[celeriac]
imports = ["shop_tasks"]

[queues.default]

[pools.web]
queues = ["default"]
concurrency = 1
"""

#: Delivers SIGTERM while the main thread holds the lock that the handler of an earlier SIGTERM would hold.
TASKS = """
import signal
from celery import signals

@signals.worker_ready.connect
def interrupt(**_):
    with signals.worker_shutting_down.lock:
        signal.raise_signal(signal.SIGTERM)
"""


def test_second_sigterm_does_not_deadlock_the_shutdown(project):
    worker = project(plan=PLAN, tasks=TASKS).start_celeriac("worker", "web")
    assert worker.wait(within=90) == 0, worker.log
    assert "Warm shutdown" in worker.log
