"""A budget for the work that a plain task causes, so that a new feature cannot make it dearer unnoticed."""

from benchmarks.defaults.servers import SharedServers
from benchmarks.defaults.systems import SYSTEMS
from benchmarks.work.counting import Work, counting_work

#: About 3% above `python -m benchmarks.work --only redis`, with the locked versions and without hiredis.
BUDGET = Work(sender=309, worker=1065, commands=21)


def test_plain_task_on_redis_stays_within_its_budget():
    system = next(system for system in SYSTEMS if system.key == "redis")
    samples = []
    with counting_work(system, SharedServers(), "calls") as counter:
        # On a busy machine, it takes more samples to find one in which no timer has fired.
        for _ in range(10):
            samples += counter.sample("delay", 20)
            least = Work(*map(min, zip(*samples, strict=True)))
            if is_within := all(0 < count <= most for count, most in zip(least, BUDGET, strict=True)):
                break
    assert is_within, least
