"""Handles for hashes, sets, sorted sets, HyperLogLogs and lists. They send Redis data commands."""
