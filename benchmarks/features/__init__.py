"""Benchmarks of single features, such as limits, schedules, steps and the console."""
