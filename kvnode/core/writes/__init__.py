"""The operations that a client can write, as pure functions of a key's record.

`operation` defines the interface, and each other module implements it. The pipeline that runs the
operations is kvnode.core.quorum.write_coordinator.
"""
