"""Queries over many tasks: search, backlogs, failures and workflows."""
