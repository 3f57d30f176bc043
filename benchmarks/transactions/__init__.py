"""A Django transaction on PostgreSQL that sends a task. `python -m benchmarks.transactions` measures it."""


def ship(number: int) -> None:
    """The task, which no worker runs."""
