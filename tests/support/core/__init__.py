"""The in-memory cluster, and the other helpers for testing kvnode.core."""
