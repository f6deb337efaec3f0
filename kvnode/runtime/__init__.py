"""The I/O side of a node: gRPC services, peer streams, clocks, and the pump that drives the
core.
"""
