"""The commands that start and stop a cluster on this machine, and show a cluster's state."""
