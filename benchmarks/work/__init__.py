"""Counts the work for a task, which unlike its time does not depend on the machine's load."""
