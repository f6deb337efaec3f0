"""Tombstone garbage collection (reaping): removes tombstones and expired records once no replica
can bring back older data.
"""
