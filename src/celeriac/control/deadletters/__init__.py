"""Resolving dead letters: deciding whether a replay is safe, sending it, and discarding."""
