"""Preparation of a broker for the return to stock Celery workers."""

from contextlib import closing

from celeriac.errors import AdoptError
from celeriac.plan import Plan
from celeriac.transports.admin import name_consumer_after_its_worker
from celeriac.transports.registry import open_admin
from celeriac.transports.settings import BrokerSettings

_BATCH_SIZE = 200
_TIMEOUT_S = 5.0


def move_delayed_tasks_to_stock_redis_queues(plan: Plan) -> dict[str, int]:
    """Move delayed tasks from Celeriac's sorted sets on Redis to the lists that stock workers consume.

    The messages keep their ETA, so a stock worker still runs them at the right time. Other brokers deliver delayed
    tasks without Celeriac's help.

    Returns:
        The number of moved tasks for each queue that had any.

    Raises:
        AdoptError: If Celeriac's workers are still consuming, or left unacknowledged messages when they were killed.
        BrokerError: If the broker is unavailable.
    """
    settings = BrokerSettings.from_plan(plan)
    if not settings.capabilities.uses_stock_lists:
        return {}
    with closing(open_admin(settings)) as admin:
        queues = [queue.name for queue in admin.queues() if queue.name != plan.letters.queue]
        # Only Celeriac's workers hold leases, so stock workers may already be running.
        # A command that has queried the workers leaves a lease too, on a queue for their replies.
        consumers = map(name_consumer_after_its_worker, admin.consumers())
        workers = [consumer.name for consumer in consumers if set(consumer.queues) & set(queues)]
    if workers:
        raise AdoptError(
            "ADOPT-154",
            "Celeriac's workers still hold leases on the broker, and would take the delayed tasks back.",
            known=workers,
            fix="stop them with SIGTERM. If one was killed, start and stop its pool once to requeue its tasks",
        )
    moved: dict[str, int] = {}
    with settings.create_connection(_TIMEOUT_S) as connection:
        channel = connection.default_channel
        for queue in queues:
            while count := channel.make_delayed_messages_ready(queue, _BATCH_SIZE):
                moved[queue] = moved.get(queue, 0) + count
    return moved
