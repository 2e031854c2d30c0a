"""Save and restore the objects whose state depends on the rank, or on the number of ranks."""
