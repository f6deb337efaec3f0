"""The base classes of `Cluster`, one for each of its jobs."""
