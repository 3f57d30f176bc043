"""The tasks that flow control holds, as a whole: listing, exporting and sweeping them."""
