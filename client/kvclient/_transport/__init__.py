"""Connections to the nodes: streams, unary calls, discovery and the wire format."""
