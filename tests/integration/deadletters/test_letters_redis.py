"""Capturing, recording and replaying dead letters with kombu's Redis transport."""

import threading

import pytest
from celery import Celery

from celeriac.control.deadletters.replayer import DeadLetterReplayer
from celeriac.deadletters import DeadLetterRecorder, LetterPublisher
from celeriac.errors import LetterError
from celeriac.records import DeadLetterStore, LetterFilter
from celeriac.system.clock import Clock


class Counter:
    """A Celery app on Redis, with its records."""

    def __init__(self, url, folder):
        self.app = Celery("shop", broker=url)
        self.records = DeadLetterStore("sqlite:///records.db", folder)
        self.post = LetterPublisher(self.app, "celeriac.dead")
        self.recorder = DeadLetterRecorder(self.app, self.records)
        self.replayer = DeadLetterReplayer(self.app, self.records)
        self.reading = self.app.connection_for_read()

    def take(self):
        message = self.reading.default_channel.basic_get("celery")
        if message is not None:
            message.ack()
        return message

    def die(self, number):
        self.app.send_task("shop.add", [number])
        return self.post.publish_dead_letter(self.take(), reason="failed", queue="celery")


@pytest.fixture
def counter(redis_server, tmp_path):
    redis_server.flush()
    counter = Counter(redis_server.database(3), tmp_path)
    yield counter
    for each in (counter.post, counter.replayer, counter.records, counter.app):
        each.close()
    counter.reading.release()


def test_a_letter_is_recorded_and_replayed_once_on_redis_too(counter):
    letter_id = counter.die(1)
    assert counter.recorder.record_queued_letters() == 1
    assert counter.recorder.record_queued_letters() == 0, "the queue is gone from Redis, which is no error"
    counter.replayer.replay(letter_id)
    with pytest.raises(LetterError, match="LETTER-002"):
        counter.replayer.replay(letter_id)
    message = counter.take()
    assert message.payload[0] == [1]
    assert "celeriac-once" not in message.headers, "Redis would carry it along for ever"
    assert counter.take() is None


def test_interrupted_replay_is_repeated_only_with_force(counter):
    letter_id = counter.die(1)
    counter.recorder.record_queued_letters()
    counter.records.claim(letter_id, "a-host-that-died:1:x", "celery")
    later = counter.records.get(letter_id).claimed_at + 60
    replayer = DeadLetterReplayer(counter.app, counter.records, Clock(wall=lambda: later))
    with pytest.raises(LetterError, match="LETTER-005"):
        replayer.replay(letter_id)
    assert counter.take() is None
    assert replayer.replay(letter_id, force=True).queue == "celery"
    assert counter.take() is not None


def test_recorder_and_publisher_reconnect(counter, redis_server, eventually):
    from redis import Redis

    thread = threading.Thread(target=counter.recorder.run)
    thread.start()
    try:
        first = counter.die(1)
        assert eventually(lambda: counter.records.get(first))
        with Redis.from_url(redis_server.url) as client:
            client.execute_command("CLIENT", "KILL", "TYPE", "normal", "SKIPME", "yes")
            client.execute_command("CLIENT", "KILL", "TYPE", "pubsub")
        counter.reading = counter.app.connection_for_read()
        second = counter.die(2)
        assert eventually(lambda: counter.records.get(second))
    finally:
        counter.recorder.stop()
        thread.join(60)
    assert not thread.is_alive()
    assert counter.records.count(LetterFilter()) == 2
