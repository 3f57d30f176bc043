"""Asking `celeriac doctor` about a system that a test has started."""

import json

from support.project import Project
from support.waiting import eventually


def assert_no_problem(project: Project, *options: str) -> None:
    """Assert that `doctor` checks the system and finds no trouble. It is asked again, because a process may stall."""

    def is_healthy() -> bool:
        done = project.celeriac("doctor", "--json", *options, within=120)
        assert done.stdout, done.stderr
        report = json.loads(done.stdout)
        troubles = [(it["rule"], it["message"]) for it in report["findings"] if it["level"] == "trouble"]
        # RabbitMQ's management API is optional.
        skipped = [it for it in report["unjudged"] if "broker_api" not in it["why"]]
        assert (troubles, skipped, done.returncode) == ([], [], 0), (troubles, skipped)
        return True

    eventually(is_healthy, every=0.5)
