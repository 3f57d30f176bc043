"""The process supervisor behind `celeriac up`.

It starts the plan's processes, prefixes their output with their names, and writes their state to `.celeriac/up.json`. A
process that exits is restarted with exponential backoff. On shutdown, it stops beat, then the workers, then the
recorder. If the supervisor is killed, each child sees its socket to the supervisor close, and stops itself.

This package does not import Celery. This file imports nothing, because every child process imports `parent_link`.
"""
