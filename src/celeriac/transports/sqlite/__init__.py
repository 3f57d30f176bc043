"""The embedded broker: a kombu transport over one SQLite file, shared by the processes of one machine.

`broker.db` stores messages, queues, bindings and leases. A message stays there until it is acknowledged. For each
consumer, `broker.db.d/` contains a notification pipe and a locked page that lists its running messages.

When a process dies, its page is unlocked and another consumer requeues its messages. If it only stalls, its lease
expires. A corrupt file raises a coded error and is left unchanged. See docs/reference/delivery.md.
"""
