"""The results that a node returns to clients."""
