"""Moves slow disk reads and large writes out of the node's main loop."""
