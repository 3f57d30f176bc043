"""The places that hold pending tasks: flushing, rebuilding and moving them."""
