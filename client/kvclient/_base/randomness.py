"""The client's source of random numbers that must differ between processes."""

from random import SystemRandom

RANDOM = SystemRandom()
"""It has no state, so workers do not act in step after a fork, or if they are seeded alike."""
