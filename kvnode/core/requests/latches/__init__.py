"""Latches, with which the Redis commands of all nodes take turns at their keys.

A latch is a short lock in the memory of a majority of a key's replicas. `table` is a replica's
side, `quorums` chooses the replicas, and `requester` is the side of the node that runs the command.
See docs/internals/redis.md.
"""
