"""Tasks that wait for other tasks or for events, and the values that they receive."""
