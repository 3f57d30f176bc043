"""Operator actions on tasks, singly and in bulk."""
