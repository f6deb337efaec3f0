"""The I/O side of a node: gRPC services, peer streams, clocks, and the main loop (the pump).

The main loop feeds events to kvnode.core, which makes the decisions and does no I/O.
"""
