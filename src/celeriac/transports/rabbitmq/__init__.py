"""The RabbitMQ broker: Celery's AMQP transport, extended with reconnection, delays and crash counts.

`transport` reconnects, and `channel` acknowledges messages and restarts consumers. `delays` and `crashes` store
delayed tasks and crash counts in RabbitMQ, which has no built-in support for them.
"""
