"""What a worker warns of when it starts."""

import celery

PLAN = """
[celeriac]
imports = ["shop_tasks"]

[queues.default]

[pools.web]
queues = ["default"]
executor = "solo"
mingle = false
"""
TASKS = """
from celeriac.fast_paths import source_digests

source_digests.TESTED_CELERY_VERSIONS = ("5.4",)
"""


def test_worker_warns_of_an_untested_celery(project):
    worker = project(plan=PLAN, tasks=TASKS).start_celeriac("worker", "web")
    worker.wait_for_log(
        f"not been tested with Celery {celery.__version__}, only with 5.4. Fix: upgrade Celeriac"
    )
