"""In the embedded broker, a malformed row becomes a dead letter and does not delay the next message."""

import json
import sqlite3
import time
from pathlib import Path
from typing import Any

import pytest
from kombu import Connection, Queue

import celeriac
from celeriac.deadletters import letter_from_message

JOBS = Queue("jobs", routing_key="jobs")
DEAD = Queue(celeriac.Letters().queue)

SOUND = {"content-type": "application/json", "content-encoding": "utf-8", "headers": {}, "properties": {}}


def envelope(**changed: Any) -> bytes:
    return json.dumps(
        {key: value for key, value in {**SOUND, **changed}.items() if value is not ...}
    ).encode()


HOSTILE: dict[str, Any] = {
    "bad JSON": b'{"headers": ',
    "nothing": b"",
    "zero bytes": b"\0" * 64,
    "not UTF-8": b'{"headers": "\xff\xfe"}',
    "a list": b"[]",
    "a number": b"7",
    "null": b"null",
    "text instead of bytes": "{}",
    "a number instead of bytes": 7,
    "no properties": envelope(properties=...),
    "properties are a list": envelope(properties=[]),
    "no headers": envelope(headers=...),
    "headers are text": envelope(headers="x"),
    "content type is a number": envelope(**{"content-type": 7}),
    "content encoding is a list": envelope(**{"content-encoding": []}),
    "deep nesting": b'{"headers": ' + b'{"a":' * 200_000 + b"1" + b"}" * 200_000 + b', "properties": {}}',
    "an alien spelling of a type": b'{"headers": {"__type__": "x", "__value__": 1}, "properties": {}}',
}


@pytest.mark.parametrize("kind", HOSTILE)
def test_malformed_row_is_dead_lettered_without_delaying_the_next_message(
    tmp_path: Path, kind: str, time_budget
) -> None:
    with Connection(f"sqlite:///{tmp_path}/broker.db") as connection:
        connection.Producer().publish(1, routing_key="jobs", declare=[JOBS], serializer="json")
        with sqlite3.connect(tmp_path / "broker.db") as rows:
            rows.execute("UPDATE messages SET envelope = ?, body = ?", (HOSTILE[kind], b"\x00body\xff"))
        rows.close()
        connection.Producer().publish(2, routing_key="jobs", declare=[JOBS], serializer="json")
        got: list[Any] = []
        asked = time.monotonic()
        with connection.Consumer(
            [JOBS], on_message=lambda message: (got.append(message.payload), message.ack())
        ):
            while 2 not in got:
                connection.drain_events(timeout=60)
        time_budget(time.monotonic() - asked, 1)
        assert got == [2]
        letters: list[Any] = []
        with connection.Consumer([DEAD], on_message=letters.append):
            connection.drain_events(timeout=60)
        letter = letter_from_message(letters[0])
        assert letter.reason == "malformed"
        assert letter.queue == "jobs"
        assert b"\x00body\xff" in letter.body
        letters[0].ack()


def test_unusual_but_valid_envelope_is_delivered(tmp_path: Path) -> None:
    strange = envelope(
        headers={"a": None, "": [], "nested": {"a": [1]}}, properties={"priority": "x", "delivery_tag": 7}
    )
    with Connection(f"sqlite:///{tmp_path}/broker.db") as connection:
        connection.Producer().publish(1, routing_key="jobs", declare=[JOBS], serializer="json")
        with sqlite3.connect(tmp_path / "broker.db") as rows:
            rows.execute("UPDATE messages SET envelope = ?", (strange,))
        rows.close()
        message = JOBS(connection.default_channel).get(accept=["json"])
        assert message is not None
        assert message.headers["nested"] == {"a": [1]}
        assert message.delivery_tag != 7
        message.ack()


def test_malformed_row_in_the_dead_letter_queue_is_readable(tmp_path: Path) -> None:
    with Connection(f"sqlite:///{tmp_path}/broker.db") as connection:
        connection.Producer().publish(1, routing_key=DEAD.name, declare=[DEAD], serializer="json")
        with sqlite3.connect(tmp_path / "broker.db") as rows:
            rows.execute("UPDATE messages SET envelope = ?", (b"garbage",))
        rows.close()
        got: list[Any] = []
        with connection.Consumer([DEAD], on_message=got.append):
            # What cannot be read is put aside as a new dead letter, into the same queue.
            while not got:
                connection.drain_events(timeout=60)
        assert b"garbage" in letter_from_message(got[0]).body
        got[0].ack()
        assert connection.default_channel.queue_declare(DEAD.name, passive=True).message_count == 0


@pytest.mark.parametrize("no_ack", [True, False])
def test_malformed_row_from_basic_get_becomes_a_dead_letter(tmp_path: Path, no_ack: bool) -> None:
    with Connection(f"sqlite:///{tmp_path}/broker.db") as connection:
        connection.Producer().publish(1, routing_key="jobs", declare=[JOBS], serializer="json")
        with sqlite3.connect(tmp_path / "broker.db") as rows:
            rows.execute("UPDATE messages SET envelope = ?", (b"garbage",))
        rows.close()
        connection.Producer().publish(2, routing_key="jobs", declare=[JOBS], serializer="json")
        message = JOBS(connection.default_channel).get(accept=["json"], no_ack=no_ack)
        assert message is not None
        assert message.payload == 2
        letter = DEAD(connection.default_channel).get()
        assert letter is not None
        assert letter_from_message(letter).reason == "malformed"


def test_task_id_that_fails_again_is_dead_lettered_again(tmp_path: Path) -> None:
    with Connection(f"sqlite:///{tmp_path}/broker.db") as connection:
        for _ in range(2):
            headers = {"id": "nightly", "task": "t", "bad": {"__type__": "alien", "__value__": 1}}
            connection.Producer().publish(
                1, routing_key="jobs", declare=[JOBS], serializer="json", headers=headers
            )
            assert JOBS(connection.default_channel).get() is None
        assert connection.default_channel.queue_declare(DEAD.name, passive=True).message_count == 2
