"""Wrappers for the private APIs of Celery, kombu and redis-py.

Private names are wrapped in public functions and base classes, in the module for their library. Each wrapper
explains why it is needed. The tests in `tests/unit/internals` report which private names have disappeared.
"""
