"""A Django transaction on PostgreSQL that sends a task. `python -m benchmarks.transactions` measures it."""
