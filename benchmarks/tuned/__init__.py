"""Compares task queues that are configured for throughput, with tasks that do nothing."""
