"""Mutation testing of the send and run paths. `make mutants` runs it."""
