"""Inspecting and changing schedules, and finding their past occurrences."""
