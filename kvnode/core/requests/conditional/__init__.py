"""Conditional writes and linearizable reads of one key, decided by Paxos among the key's replicas.

See docs/internals/conditional-writes.md.
"""
