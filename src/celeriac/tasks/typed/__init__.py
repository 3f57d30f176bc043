"""Type-checked and awaitable results."""
