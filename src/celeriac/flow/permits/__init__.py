"""Concurrency limits: acquiring, renewing and releasing permits, and parking the tasks that wait for one."""
