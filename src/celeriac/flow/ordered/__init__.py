"""The keys of `ordered` tasks: which calls wait in one line, whose turn it is, and when a turn ends."""
