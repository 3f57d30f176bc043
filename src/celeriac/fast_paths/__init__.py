"""Faster copies of the code of Celery, kombu and py-amqp.

A module lists the functions that it copies, with digests of their source (see `source_digests`). If the installed
source differs, or other code has wrapped one of the functions, the library's own implementation runs instead. The
tests in `tests/unit/fast_paths` report which sources have changed.
"""
