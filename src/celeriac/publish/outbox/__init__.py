"""The transactional outbox: tasks that are published only if the caller's database transaction commits.

Tasks sent inside `outbox()` become rows of the table `celeriac_outbox`, written in the caller's transaction. A relay
thread in the committing process publishes them straight after the commit, and workers publish any that it leaves. A row
is deleted once the broker has confirmed its message. After a crash between those steps the message is published again
with the same deduplication key, which SQLite, PostgreSQL and Redis store only once.

If the broker is in the caller's PostgreSQL database, most tasks skip the table: see `direct`.

Alternatives that were rejected:

- A separate relay service is one more process to operate, and workers are already running.
- Publishing from memory after the commit would have to track rolled-back savepoints for each database.
- LISTEN and NOTIFY do not pass through poolers, and the committing process already knows about the commit.
"""

from celeriac.publish.outbox.context_manager import outbox
from celeriac.publish.outbox.table import outbox_table

__all__ = ["outbox", "outbox_table"]
