"""The parts of `admission`, which is the sender's side of flow control."""
