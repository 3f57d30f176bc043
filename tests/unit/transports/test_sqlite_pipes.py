"""The removal of the SQLite broker's unused pipes and their directories."""

import os
from contextlib import closing

from celeriac.transports.sqlite.notifier import ConsumerWakeupPipe, delete_unused_pipes


def test_only_the_pipes_of_dead_consumers_and_the_directories_of_deleted_queues_are_removed(tmp_path):
    with closing(ConsumerWakeupPipe(tmp_path, "live")) as live:
        for queue in ("jobs", "idle", "reply"):
            live.subscribe(queue)
        live.unsubscribe("idle")
        live.unsubscribe("reply")
        os.mkfifo(tmp_path / "dead.bell")
        (tmp_path / "q-jobs/dead").hardlink_to(tmp_path / "dead.bell")
        for path in tmp_path.rglob("*"):
            os.utime(path, (0, 0))
        os.mkfifo(tmp_path / "starting.bell")
        delete_unused_pipes(tmp_path, ["idle"])
        left = {str(path.relative_to(tmp_path)) for path in tmp_path.rglob("*")}
    assert left == {"live.bell", "starting.bell", "q-jobs", "q-jobs/live", "q-idle"}
