"""A project whose worker is started with `celery worker`, and a client app in the test's process."""

from contextlib import suppress
from typing import Any

from amqp.exceptions import NotFound
from celery import Celery

import celeriac
from celeriac.deadletters import Letter, letter_from_message
from support.project import Project, Running

APP_MODULE = "import celeriac\napp = celeriac.create_app()\n"


class WorkerShop:
    """Sends tasks to a real worker, and reads their dead letters. `worker` is the one that was started last."""

    worker: Running

    def __init__(self, project: Project, app_module: str = APP_MODULE) -> None:
        self.project = project
        self.app = celeriac.adopt(Celery("shop", set_as_current=False), project.folder / "celeriac.toml")
        project.write("proj.py", app_module)

    def start_worker(self, *options: str) -> Running:
        """Start a worker without waiting for it."""
        self.worker = self.project.start_celery("-A", "proj", "worker", *options)
        return self.worker

    def send(self, name: str, *args: Any, **options: Any) -> Any:
        return self.app.send_task(name, args, **options)

    def works(self) -> bool:
        """Return whether a worker runs the project's task "shop.add"."""
        return self.send("shop.add", 2, 3).get(timeout=60) == 5

    def runs(self, key: str) -> int:
        """Return the number of runs, each of which has added one character to the file KEY.runs."""
        path = self.project.folder / f"{key}.runs"
        return len(path.read_text()) if path.exists() else 0

    def take_letters(self) -> list[Letter]:
        return take_letters(self.app)


def take_letters(app: Celery) -> list[Letter]:
    """Remove the dead letters from their queue, and return them."""
    taken = []
    # RabbitMQ has no such queue until the first dead letter.
    with app.connection_for_read() as connection, suppress(NotFound):
        channel = connection.default_channel
        while (fetched := channel.basic_get("celeriac.dead")) is not None:
            message = channel.message_to_python(fetched)
            taken.append(letter_from_message(message))
            message.ack()
    return taken
