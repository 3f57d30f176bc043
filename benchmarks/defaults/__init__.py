"""Compares task queues on five workloads, each configured as its own quick start shows."""
