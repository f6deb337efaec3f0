"""Evicts the least recently used keys of a keyspace that exceeds its size limit."""
