"""Compares the drain rate of a queue of 10,000 messages with that of a queue of a million.

Usage: python -m benchmarks.tuned.depths
"""

import json
import statistics
from base64 import b64decode, b64encode
from collections.abc import Iterator
from pathlib import Path
from uuid import uuid4

from redis import Redis

from benchmarks.harness import ticks
from benchmarks.harness.processes import scratch_directory
from benchmarks.tuned.runner import BenchmarkRunner
from benchmarks.tuned.systems import SYSTEMS, SystemUnderTest, environ_of
from servers.redis_server import running_redis

DEEP, SHALLOW, SHALLOW_TIMES = 1_000_000, 10_000, 5
# The most messages that workers will consume from the deep queue, and how many of them are timed.
_CONSUMED, _MEASURED = 60_000, 40_000
_CHUNK = 2_000


def system_under_test() -> SystemUnderTest:
    """Return the system under test: two Celeriac `solo` workers."""
    return next(system for system in SYSTEMS if system.name == "Celeriac, solo × 2")


def measure_depths(directory: Path) -> dict[str, float]:
    """Drain a SHALLOW queue several times, then the start of a DEEP queue, with results ignored.

    Returns:
        `shallow` and `deep` in tasks per second, `deep_messages` and `deep_message_bytes`.

    Raises:
        TimeoutError, RuntimeError: If a task does not run exactly once.
    """
    system = system_under_test()
    (directory / "redis").mkdir()
    with running_redis(directory / "redis") as redis, Redis.from_url(redis.url) as client:
        runner = BenchmarkRunner(system, directory, environ_of(system, directory, redis, stored=False))
        runner.send("one_by_one", 1)
        template = client.lindex("default", 0)
        rates = []
        with runner.workers(system.workers):
            runner.wait()
            for _ in range(SHALLOW_TIMES):
                first = runner.expect(SHALLOW)
                client.lpush("default", *_copy_message(template, first, SHALLOW))
                start_progress = runner.wait(first + SHALLOW // 10)
                rates.append(_rate(start_progress, runner.wait()))
        runner.check()
        before = client.info("memory")["used_memory"]
        for start in range(0, _CONSUMED, _CHUNK):
            client.lpush("default", *_copy_message(template, runner.sent + start, _CHUNK))
        # Workers never reach the rest of the queue, so fill it with copies of one message.
        for _ in range(_CONSUMED, DEEP, _CHUNK):
            client.lpush("default", *[template] * _CHUNK)
        message_bytes = (client.info("memory")["used_memory"] - before) / DEEP
        with runner.workers(system.workers):
            start_progress = runner.wait(runner.sent + SHALLOW)
            end_progress = runner.wait(start_progress.finished + _MEASURED)
        if ticks.count_distinct(runner.ticks) != ticks.read(runner.ticks).finished:
            raise RuntimeError("a task of the deep queue ran twice")
    return {
        "shallow": statistics.median(rates),
        "deep": _rate(start_progress, end_progress),
        "deep_messages": DEEP,
        "deep_message_bytes": message_bytes,
    }


def _rate(start_progress: ticks.CompletionProgress, end_progress: ticks.CompletionProgress) -> float:
    return (end_progress.finished - start_progress.finished) / (end_progress.last - start_progress.last)


def _copy_message(template: bytes, first: int, count: int) -> Iterator[bytes]:
    """Yield `count` copies of a message, each with its own task ID and number."""
    envelope = json.loads(template)
    old_id, old_body = envelope["headers"]["id"].encode(), envelope["body"].encode()
    body = b64decode(old_body)
    head, _, tail = template.partition(old_body)
    args, _, rest = body.partition(b"]")
    opening = args[: args.rindex(b"[") + 1]
    for number in range(first, first + count):
        new_body = b64encode(b"%b%d]%b" % (opening, number, rest))
        task_id = str(uuid4()).encode()
        yield head.replace(old_id, task_id) + new_body + tail.replace(old_id, task_id)


def main() -> None:
    """Print the deep queue's drain rate and memory per message."""
    with scratch_directory() as directory:
        depths = measure_depths(directory)
    print(
        f"A queue of {DEEP:,} messages drains at {depths['deep']:,.0f} tasks per second, which is "
        f"{depths['deep'] / depths['shallow']:.0%} of the rate for {SHALLOW:,} messages. It uses "
        f"{depths['deep_message_bytes']:,.0f} bytes per message."
    )


if __name__ == "__main__":
    main()
