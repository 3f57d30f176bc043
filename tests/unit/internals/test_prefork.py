"""The prefork pool keeps track of its running jobs when a worker loses its broker connection."""

import subprocess
import sys

# The pool forks, which is not safe in a process that has the threads of other tests.
PROGRAM = """
import os, sys, time
from kombu.asynchronous import Hub
from celeriac.internals.prefork import JobTrackingPool

def wait_for(path):
    while not os.path.exists(path):
        time.sleep(0.01)

def run_until(condition):
    deadline = time.monotonic() + 30
    while not condition():
        assert time.monotonic() < deadline, "the pool has lost a job"
        next(loop)

hub, pool, events = Hub(), JobTrackingPool(2, threads=False), []
try:
    pool.register_with_event_loop(hub)
    hub.call_repeatedly(0.01, lambda: None)
    loop = hub.create_loop()
    slow = pool.apply_async(wait_for, [sys.argv[1]], accept_callback=lambda *_: events.append("accepted"))
    run_until(lambda: events)
    pool.flush()
    # None of these may wait behind the running job.
    for _ in range(4):
        run_until(pool.apply_async(os.getpid).ready)
    open(sys.argv[1], "w").close()
    run_until(slow.ready)
finally:
    for child in pool._pool:
        os.kill(child.pid, 9)
os._exit(0)
"""


def test_running_job_keeps_its_child_and_reports_its_result_after_a_flush(tmp_path):
    done = subprocess.run(
        [sys.executable, "-c", PROGRAM, tmp_path / "finish"], capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
