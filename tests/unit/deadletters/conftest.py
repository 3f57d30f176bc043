"""A plain Celery app with an SQLite broker and records in a temporary directory."""

import pytest
from celery import Celery

import celeriac  # noqa: F401 - registers the sqlite transport
from celeriac.control.deadletters.replayer import DeadLetterReplayer
from celeriac.deadletters import DeadLetterRecorder, LetterPublisher
from celeriac.records import DeadLetterStore, Letter, LetterFilter

LETTERS = "celeriac.dead"


def add(x, y=0):
    return x + y


class Bench:
    """Helpers for failing a task and inspecting its dead letter."""

    def __init__(self, folder, url=None):
        self.url = url or f"sqlite:///{folder}/broker.db"
        self.folder = folder
        self.app = Celery("bench", broker=self.url)
        self.app.conf.task_default_queue = "default"
        self.app.task(name="shop.add", shared=False)(add)
        self.records = DeadLetterStore("sqlite:///records.db", folder)
        self.post = LetterPublisher(self.app, LETTERS, timeout_s=60.0)
        self.recorder = DeadLetterRecorder(self.app, self.records, queue=LETTERS)
        self.replayer = DeadLetterReplayer(self.app, self.records)
        self._reading = self.app.connection_for_read()
        self._reading.connect()

    def send(self, *args, **options):
        return self.app.send_task("shop.add", args, **options).id

    def take(self, queue="default"):
        """Fetch and acknowledge one message, or return None if there is none."""
        message = self._reading.default_channel.basic_get(queue)
        if message is not None:
            message.ack()
        return message

    def capture(self, message, **said) -> str:
        return self.post.publish_dead_letter(message, **{"reason": "failed", "queue": "default", **said})

    def letter(self, *args, **options) -> Letter:
        """Send a task, fail it, and record its dead letter."""
        self.send(*args, **options)
        letter_id = self.capture(self.take())
        self.recorder.record_queued_letters()
        return self.records.get(letter_id)

    def all(self) -> list[Letter]:
        return self.records.find(LetterFilter(), limit=1000)

    def close(self):
        self._reading.release()
        self.post.close()
        self.replayer.close()
        self.records.close()
        self.app.close()


@pytest.fixture
def bench(tmp_path):
    bench = Bench(tmp_path)
    yield bench
    bench.close()
