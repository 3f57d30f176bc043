"""What a process needs from its host: fork safety, background loops, deadlines, locks, clocks and private files.

This package imports none of its modules.
"""
