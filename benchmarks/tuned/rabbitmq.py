"""Compares Celeriac with stock Celery on RabbitMQ: `python -m benchmarks.tuned.rabbitmq [ROUNDS [SCALE]]`.

The systems take turns. Both store results in Redis, use publisher confirms and prefetch 100 messages per
slot. Celeriac is measured on its default quorum queue and on a classic queue, which is stock Celery's
default.
"""

import statistics
import sys
from pathlib import Path
from typing import NamedTuple

from benchmarks.harness.processes import cpu_time_s, scratch_directory
from benchmarks.tuned.runner import BenchmarkRunner
from benchmarks.tuned.systems import STOCK, SYSTEMS, SystemUnderTest, environ_of
from servers.rabbitmq_server import RabbitMQNode, running_node
from servers.redis_server import running_redis

ROUNDS = 3
_NAMES = ("Celery, prefork 2", "Celery, solo × 2", "Celeriac, solo × 2", "Celeriac, processes 2")
_RATES = ("bulk_enqueue", "drain", "end_to_end")
# The components whose CPU time per task is reported, in µs.
_COMPONENTS = ("sender", "workers", "rabbitmq", "redis")


class SystemAndQueueType(NamedTuple):
    """A combination of a system and a queue type."""

    system: SystemUnderTest
    queue: str

    @property
    def name(self) -> str:
        return f"{self.system.name}, {self.queue} queue"


def configurations_to_compare() -> list[SystemAndQueueType]:
    """Return the combinations to compare, starting with stock Celery's prefork."""
    systems = [system for system in SYSTEMS if system.name in _NAMES]
    return [
        SystemAndQueueType(system, queue)
        for system in systems
        for queue in (("quorum", "classic") if system.is_ours else ("classic",))
    ]


def measure_rates_and_cpu(
    configuration: SystemAndQueueType, directory: Path, node: RabbitMQNode, scale: float = 1.0
) -> dict[str, float]:
    """Return rates in tasks per second and CPU times in µs per task, with results stored.

    Raises:
        TimeoutError, RuntimeError: If a task does not run exactly once.
    """
    system, count = configuration.system, int(configuration.system.tasks * scale)
    for each in ("redis", "bench"):
        (directory / each).mkdir(parents=True)
    with running_redis(directory / "redis") as redis:
        broker = node.server.new_vhost()
        environ = environ_of(
            system,
            directory / "bench",
            redis,
            stored=True,
            broker=broker,
            queue=f'type = "{configuration.queue}"',
        )
        runner = BenchmarkRunner(system, directory / "bench", environ)
        sent = runner.send("in_bulk", count)
        figures = {"bulk_enqueue": count / (sent["ended"] - sent["started"])}
        with runner.workers(system.workers) as workers:
            progress = runner.wait()
            figures["drain"] = (runner.sent - 1) / (progress.last - progress.first)
            watched = workers, [node.process.pid], [redis.pid]
            before = [cpu_time_s(each) for each in watched]
            sent = runner.send("in_bulk", count)
            figures["end_to_end"] = count / (runner.wait().last - sent["started"])
            used = [
                cpu_time_s(each) - cpu_before_s for each, cpu_before_s in zip(watched, before, strict=True)
            ]
            figures |= {
                name: value / count * 1e6
                for name, value in zip(_COMPONENTS, [sent["processor_s"], *used], strict=True)
            }
        runner.check()
    return figures


def main(rounds: int, scale: float) -> None:
    """Print a table of medians, with each rate's ratio to stock Celery's prefork."""
    measurements: dict[str, list[dict[str, float]]] = {
        configuration.name: [] for configuration in configurations_to_compare()
    }
    with scratch_directory() as scratch:
        directory = scratch
        (directory / "rabbitmq").mkdir()
        with running_node(directory / "rabbitmq", management=True) as node:
            for number in range(rounds):
                for index, configuration in enumerate(configurations_to_compare()):
                    figures = measure_rates_and_cpu(
                        configuration, directory / f"{number}-{index}", node, scale
                    )
                    measurements[configuration.name].append(figures)
                    print(
                        number + 1,
                        configuration.name,
                        {name: round(value) for name, value in figures.items()},
                        flush=True,
                    )
    medians = {
        name: {figure: statistics.median(each[figure] for each in samples) for figure in samples[0]}
        for name, samples in measurements.items()
    }
    stock = next(value for name, value in medians.items() if name.startswith(STOCK.name))
    print(f"| | {' | '.join(name.replace('_', ' ') for name in (*_RATES, *_COMPONENTS))} |")
    print(f"|---|{'---:|' * len((*_RATES, *_COMPONENTS))}")
    for name, value in medians.items():
        rates = [f"{value[rate]:,.0f} ({value[rate] / stock[rate]:.1f}×)" for rate in _RATES]
        print(
            f"| {name} | {' | '.join([*rates, *(f'{value[component]:,.0f}' for component in _COMPONENTS)])} |"
        )


if __name__ == "__main__":
    main(int(sys.argv[1]) if len(sys.argv) > 1 else ROUNDS, float(sys.argv[2]) if len(sys.argv) > 2 else 1.0)
