"""The history of task runs: the events that workers send, the recorder that turns them into runs, and pool sizing."""
