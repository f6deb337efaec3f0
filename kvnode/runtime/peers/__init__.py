"""Connections to other nodes: their streams, handshakes and wire formats."""
