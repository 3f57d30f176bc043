"""A platform that signals every process of a worker interrupts a task's command, and does not fail the task."""

import signal
from contextlib import suppress

import psutil
import pytest

from support.waiting import eventually

PLAN = '[celeriac]\nimports = ["shop_tasks"]\n[queues.default]\n[pools.web]\nqueues = ["default"]\nconcurrency = 1\n'
TASKS = """\
import subprocess
import celeriac

@celeriac.task(name="convert")
def convert():
    subprocess.run("if [ -e started ]; then touch done; else touch started; exec sleep 600; fi", shell=True, check=True)
"""


@pytest.mark.slow
def test_task_runs_again_after_the_stop_has_killed_its_command(project):
    shop = project(plan=PLAN, tasks=TASKS)
    worker = shop.start_celeriac("worker", "web")
    shop.celeriac("send", "convert")
    eventually((shop.folder / "started").exists, within=60)
    for process in worker.family():
        with suppress(psutil.Error):
            process.send_signal(signal.SIGTERM)
    worker.wait()
    shop.start_celeriac("worker", "web")
    eventually((shop.folder / "done").exists, within=60)
