"""Counts the work for a task, which unlike its time does not depend on the machine's load.

`releases` instead compares a task's CPU time with that of another release.
"""
