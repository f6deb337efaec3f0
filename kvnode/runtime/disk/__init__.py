"""Moves slow disk reads and large writes out of the core's turns."""
