"""Rates, costs and circuit breakers, which defer a task until it may start."""
