"""Stands in for the life of a process whose app has passed its start checks."""

from datetime import timedelta

from celeriac.runtime import start_checks_of

#: A check that times out refuses nothing, so a busy machine must not cause that.
PATIENCE = timedelta(seconds=60)


def stop(app):
    """End a process, as far as other processes on its host can tell."""
    start_checks_of(app).close()


def run_chores(app):
    """Do once what a running process repeats."""
    for chore in start_checks_of(app).list_chores(app):
        chore.run()
