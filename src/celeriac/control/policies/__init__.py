"""Inspecting and overriding the plan's limits, circuit breakers and schedules, and pausing work."""
