"""The PostgreSQL broker: a kombu transport over ordinary tables.

Sending, fetching, acknowledging and renewing a lease are each one call of a function in `schema.sql`, which commits at
once. No transaction stays open between calls, and no session state is needed, so the broker works behind a pooler.
Notifications only shorten the wait: consumers also poll.
"""
