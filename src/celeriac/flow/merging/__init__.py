"""Calls that run as one: unique tasks, debounced tasks and batches."""
