"""Brokers: how a message travels from a publisher to a worker.

Each broker has a directory here and an entry in `celeriac.plan.brokers.REGISTRY`. It implements the interfaces in
`driver` and `admin`. Other packages reach a broker only through `registry`, using the `settings` of their plan or app.

The remaining modules are building blocks for drivers: the event loop integration (`transport`), consuming under a
lease (`channel`, `lease`, `delivery`), unacknowledged messages (`unacked`) and publishing (`sending`). The SQLite
and PostgreSQL drivers also share `sql` and `message_rows`.
"""
