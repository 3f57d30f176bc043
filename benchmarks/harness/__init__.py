"""Starts the benchmarked processes, delays their connections and counts their finished tasks."""
