"""Steps that prepare an iteration of the node's loop (a turn): choosing the keys to fetch,
precomputing results for large values, and rejecting misrouted writes.
"""
