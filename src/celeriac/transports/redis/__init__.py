"""The Redis broker: a kombu transport that leases messages instead of popping them.

It uses kombu's lists, so stock producers and workers can share the queues. A message stays on the server until it is
acknowledged, and each state change is one script in `scripts/`. During an outage, senders get a coded error, while
consumers keep their messages and reconnect. docs/reference/delivery.md has the details.
"""
