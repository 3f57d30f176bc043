"""Inspecting and overriding the plan's limits and circuit breakers, and pausing work."""
