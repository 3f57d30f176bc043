"""Task publishing: in batches, within a deadline, and through a spool while the broker is unavailable.

`delay`, `apply_async`, `send_task` and canvas reach this package through the app's AMQP class (`amqp.py`), which
supplies Celeriac's producers. The messages are identical to stock Celery's. A task that cannot be published within the
plan's deadline is spooled, or `NotSent` is raised.

Alternatives that were rejected:

- A plain MULTI, LPUSH and EXEC on Redis would store a task twice if a frozen server ran it after the retry.
- Encoding bodies with msgspec would write dates, bytes and NaN differently from kombu.
- Pausing the garbage collector during a batch would affect the whole process.
- kombu's `Producer.batch` publishes one by one on RabbitMQ, and does not report what was sent before a failure.
"""

from celeriac.lazy_names import loaded_names
lazy from celeriac.publish.bulk import send_many
lazy from celeriac.publish.errors import NotSent, PartlySent

__dir__ = loaded_names(globals())

__all__ = ["NotSent", "PartlySent", "send_many"]
