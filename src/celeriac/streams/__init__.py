"""Streamed output: the values that a running task writes, and the readers that follow them."""
