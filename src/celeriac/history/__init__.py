"""The history of task runs: turning task events into recorded runs, and sizing pools from them."""
