"""Mutation testing of the send and run paths."""
