"""How long RabbitMQ's oldest message has waited, worked out from the counts that its management API remembers."""

import pytest

from celeriac.transports.rabbitmq import management


def series(counts, step_s):
    """Return counts as the API has them: the newest first, the last one taken at second 10,000."""
    times = range(10_000, 0, -step_s)
    return {
        "samples": [
            {"sample": each, "timestamp": at * 1000}
            for each, at in zip(reversed(counts), times, strict=False)
        ]
    }


def queue(held, ready, acked=None, step_s=5):
    stats = {} if acked is None else {"message_stats": {"ack_details": series(acked, step_s)}}
    return {
        "messages_details": series(held, step_s),
        "messages_ready_details": series(ready, step_s),
        **stats,
    }


@pytest.mark.parametrize(
    ("answer", "age_s"),
    [
        (queue([0, 0, 3, 3, 3], [0, 0, 3, 3, 3]), 10),  # none was taken
        (queue([0, 4, 8, 6, 4], [0, 4, 8, 6, 4], acked=[0, 0, 0, 2, 4]), 10),  # the first four are gone
        (queue([0, 4, 8, 8, 8], [0, 4, 8, 6, 3], acked=[0, 0, 0, 0, 0]), 10),  # five of them are with workers
        (queue([5, 0, 1], [5, 0, 1]), 0),  # a queue that was purged
        ({}, None),  # a RabbitMQ that keeps no counts
    ],
)
def test_oldest_message_age_is_derived_from_the_publish_and_delivery_counts(monkeypatch, answer, age_s):
    monkeypatch.setattr(management, "get_api_json", lambda api, path: answer)
    assert management.oldest_message_age_s("http://broker", "/", "default") == age_s


def test_age_over_ten_minutes_uses_per_minute_samples(monkeypatch):
    asked = []

    def ask(api, path):
        asked.append(path)
        is_recent = "lengths_age=600&" in path
        counts = [3] * 120 if is_recent else [0] * 30 + [3] * 30
        return queue(counts, counts, step_s=5 if is_recent else 60)

    monkeypatch.setattr(management, "get_api_json", ask)
    assert management.oldest_message_age_s("http://broker", "shop/one", "a b") == 29 * 60
    assert all(path.startswith("queues/shop%2Fone/a%20b?") for path in asked)


def test_message_older_than_all_samples_has_an_age_of_one_hour(monkeypatch):
    monkeypatch.setattr(management, "get_api_json", lambda api, path: queue([3] * 60, [3] * 60, step_s=60))
    assert management.oldest_message_age_s("http://broker", "/", "default") == 3600


def test_acks_may_have_been_counted_a_moment_earlier_than_messages(monkeypatch):
    answer = queue([0, 4, 8, 6, 6], [0, 4, 8, 6, 6], acked=[0, 0, 0, 2, 2])
    del answer["message_stats"]["ack_details"]["samples"][0]
    monkeypatch.setattr(management, "get_api_json", lambda api, path: answer)
    assert management.oldest_message_age_s("http://broker", "/", "default") == 15
