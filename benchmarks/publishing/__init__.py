"""Saves a run's measurements, and writes its tables into the documentation."""
