"""Adds and removes regions while the cluster serves requests."""
