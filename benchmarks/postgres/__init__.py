"""Benchmarks of the PostgreSQL broker.

python -m benchmarks.postgres              compares it with procrastinate, pgqueuer and Celery on Redis
python -m benchmarks.postgres.snapshot     measures it beside a long transaction
"""
