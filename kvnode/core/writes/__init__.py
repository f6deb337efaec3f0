"""A client's write operations (put, delete, increment, touch, join), as pure functions of a record.

The module `operation` defines the interface, and `put`, `increment`, `touch` and `join`
implement it. kvnode.core.requests.quorum.write_coordinator runs the operations.
"""
