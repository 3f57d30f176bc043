"""The sender's side of flow control: `admission` and its parts."""
