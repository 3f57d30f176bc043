"""A test system in a temporary directory: a plan with an SQLite broker, its app, and an optional consumer."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
from celery import Celery
from kombu import Consumer, Queue

from celeriac.app import create_app
from celeriac.doctor import DoctorReport, run_rules, select_rules
from celeriac.errors import CeleriacError
from celeriac.plan import Plan
from celeriac.runtime import System


class ExaminedSystem:
    """A plan and its app, with helpers for running the doctor's rules."""

    def __init__(self, plan: Plan) -> None:
        self.plan = plan
        self.problems: list[CeleriacError] = []
        self._open = ExitStack()
        self._app: Celery | None = None

    @property
    def app(self) -> Celery:
        if self._app is None:
            self._app = create_app(self.plan)
        return self._app

    def send(self, task: str, queue: str, **options: Any) -> str:
        return str(self.app.send_task(task, queue=queue, **options).id)

    def read(self, queue: str) -> None:
        """Register a consumer on a queue without fetching any message."""
        connection: Any = self._open.enter_context(self.app.connection_for_read())
        channel = connection.channel()
        declared = self.app.amqp.queues.get(queue) or Queue(queue)
        self._open.enter_context(Consumer(channel, [Queue(queue, declared.exchange, declared.routing_key)]))

    def examine(self, *rules: str) -> DoctorReport:
        return run_rules(System(self.plan, lambda: self.app), self.problems, select_rules(rules), within_s=60)

    def found(self, rule: str) -> list[Any]:
        """Run one rule and return its findings. The rule must not be skipped."""
        examination = self.examine(rule)
        assert examination.unjudged == ()
        return list(examination.findings)

    def close(self) -> None:
        self._open.close()
        if self._app is not None:
            self._app.close()


@pytest.fixture
def system(tmp_path: Path) -> Iterator[Callable[..., ExaminedSystem]]:
    """`system(queues=…, pools=…)` creates an `ExaminedSystem` from the arguments of a `Plan`."""
    made: list[ExaminedSystem] = []

    def make(**fields: Any) -> ExaminedSystem:
        made.append(ExaminedSystem(Plan(**({"name": "shop", "folder": tmp_path} | fields))))
        return made[-1]

    yield make
    for each in made:
        each.close()
